# By Helm from the chart with the digest df3cec663402545a7c71a6994e68f5c47bae117eb331c48056685ee686cb90dd
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): give serviceMonitor.tls.secretName: the secret of the nodes has a certificate for each of them, and Prometheus needs one of its own
# Use --debug flag to render out invalid YAML
