# Error: lowerShardsTo is 1, but shards is 2: set lowerShardsTo=0
