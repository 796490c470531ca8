# By Helm from the chart with the digest cdfc886b0a7de1ff319b66e9ae79db44c4638eb294239de58e6e3232bf16e7c6
# Error: execution error at (distlog/templates/statefulset.yaml:3:4): shards=1 would stop shard 1: keep the number with --reuse-values, or run `distlog shard remove` for each shard that goes, and then add --set lowerShardsTo=1
# Use --debug flag to render out invalid YAML
