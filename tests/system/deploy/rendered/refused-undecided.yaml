# By Helm from the chart with the digest 77474fba89165f9da50ae2f572c5062516d37e9f16d3f3c91b61a96010961ad8
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): give tls.secretName, a secret with certificates, or insecure=true if everybody in the network may do everything
# Use --debug flag to render out invalid YAML
