# By Helm from the chart with the digest 2ffad2df8671c84503b0403204e70b5a08d9e60c39af81d82737cf2a279e6b36
# Error: execution error at (distlog/templates/statefulset.yaml:1:4): give serviceMonitor.tls.secretName: the secret of the nodes has a certificate for each of them, and Prometheus needs one of its own
# Use --debug flag to render out invalid YAML
