# By Helm from the chart with the digest 0a644345ff6f68913f5bcc9a0941b7ab5b9f8825203042cffce97c2f88c1b34e
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): give tls.secretName, a secret with certificates, or insecure=true if everybody in the network may do everything
# Use --debug flag to render out invalid YAML
