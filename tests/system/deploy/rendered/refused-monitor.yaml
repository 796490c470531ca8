# By Helm from the chart with the digest b924b6f4ff6fc095b5bdee173fe3c6f352a619550b6f79996be46fa047d58d03
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): give serviceMonitor.tls.secretName: the secret of the nodes has a certificate for each of them, and Prometheus needs one of its own
# Use --debug flag to render out invalid YAML
