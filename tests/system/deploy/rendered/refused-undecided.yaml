# By Helm from the chart with the digest 9663eed963d7981e42dbd75c709bbe753e4667b1747272877e55c54307a9f3fc
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): give tls.secretName, a secret with certificates, or insecure=true if everybody in the network may do everything
# Use --debug flag to render out invalid YAML
