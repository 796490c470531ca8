# By Helm from the chart with the digest db178563d3ea028a8e1fb8e595bb57c09edc99def900aa4abf185067782ce8a5
# Error: execution error at (distlog/templates/statefulset.yaml:1:4): give serviceMonitor.tls.secretName: the secret of the nodes has a certificate for each of them, and Prometheus needs one of its own
# Use --debug flag to render out invalid YAML
