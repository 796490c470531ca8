# By Helm from the chart with the digest 9663eed963d7981e42dbd75c709bbe753e4667b1747272877e55c54307a9f3fc
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): tls.secretName and insecure are two ways to listen: give one of them
# Use --debug flag to render out invalid YAML
