# Error: shards=1 would stop shard 1: keep the number with --reuse-values, or run `distlog shard remove` for each shard that goes, and then add --set lowerShardsTo=1
