# By Helm from the chart with the digest f604ba2bc2b2edb958ab5ef292df7f56a0093c10920da7160669153fd3b04f86
# Error: execution error at (distlog/templates/statefulset.yaml:3:4): lowerShardsTo is 1, but shards is 2: set lowerShardsTo=0
# Use --debug flag to render out invalid YAML
