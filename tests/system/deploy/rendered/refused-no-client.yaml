# By Helm from the chart with the digest f604ba2bc2b2edb958ab5ef292df7f56a0093c10920da7160669153fd3b04f86
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): give backup.tls.secretName: the backup job needs a client certificate
# Use --debug flag to render out invalid YAML
