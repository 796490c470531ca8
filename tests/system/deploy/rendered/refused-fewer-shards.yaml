# By Helm from the chart with the digest df3cec663402545a7c71a6994e68f5c47bae117eb331c48056685ee686cb90dd
# Error: execution error at (distlog/templates/statefulset.yaml:3:4): shards=1 would stop shard 1: keep the number with --reuse-values, or run `distlog shard remove` for each shard that goes, and then add --set lowerShardsTo=1
# Use --debug flag to render out invalid YAML
