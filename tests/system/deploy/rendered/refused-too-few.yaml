# By Helm from the chart with the digest db178563d3ea028a8e1fb8e595bb57c09edc99def900aa4abf185067782ce8a5
# Error: execution error at (distlog/templates/statefulset.yaml:1:4): replicas must be at least expect: fewer nodes than are expected never form a cluster
# Use --debug flag to render out invalid YAML
