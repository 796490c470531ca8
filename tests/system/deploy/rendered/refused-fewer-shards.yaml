# By Helm from the chart with the digest 9663eed963d7981e42dbd75c709bbe753e4667b1747272877e55c54307a9f3fc
# Error: execution error at (distlog/templates/statefulset.yaml:3:4): shards=1 would stop shard 1: keep the number with --reuse-values, or run `distlog shard remove` for each shard that goes, and then add --set lowerShardsTo=1
# Use --debug flag to render out invalid YAML
