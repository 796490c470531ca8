# Error: replicas must be at least expect: fewer nodes can never form a cluster
