# By Helm from the chart with the digest df3cec663402545a7c71a6994e68f5c47bae117eb331c48056685ee686cb90dd
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): give backup.tls.secretName: the backup job needs a client certificate
# Use --debug flag to render out invalid YAML
