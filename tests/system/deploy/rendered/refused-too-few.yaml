# By Helm from the chart with the digest abc90e93d6596dc7ee7d20677a818b97a444a6ebabe3c52b7d5fa89c0d19be5e
# Error: execution error at (distlog/templates/statefulset.yaml:1:4): replicas must be at least expect: fewer nodes can never form a cluster
# Use --debug flag to render out invalid YAML
