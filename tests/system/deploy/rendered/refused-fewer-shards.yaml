# By Helm from the chart with the digest f604ba2bc2b2edb958ab5ef292df7f56a0093c10920da7160669153fd3b04f86
# Error: execution error at (distlog/templates/statefulset.yaml:3:4): shards=1 would stop shard 1: keep the number with --reuse-values, or run `distlog shard remove` for each shard that goes, and then add --set lowerShardsTo=1
# Use --debug flag to render out invalid YAML
