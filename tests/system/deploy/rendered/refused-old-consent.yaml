# By Helm from the chart with the digest df3cec663402545a7c71a6994e68f5c47bae117eb331c48056685ee686cb90dd
# Error: execution error at (distlog/templates/statefulset.yaml:3:4): lowerShardsTo is 1, but shards is 2: set lowerShardsTo=0
# Use --debug flag to render out invalid YAML
