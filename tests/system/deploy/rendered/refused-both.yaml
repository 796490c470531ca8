# By Helm from the chart with the digest 7c4ed6dbd4df2b15412c2ed4900c35a0b8e27827b642c2d521f58a0603bbf3b1
# Error: execution error at (distlog/templates/statefulset.yaml:1:4): tls.secretName and insecure are two ways to listen: give one of them
# Use --debug flag to render out invalid YAML
