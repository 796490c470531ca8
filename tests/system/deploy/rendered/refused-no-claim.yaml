# By Helm from the chart with the digest f604ba2bc2b2edb958ab5ef292df7f56a0093c10920da7160669153fd3b04f86
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): a directory in backup.url and backup.claimName belong together: give both, or an s3:// URL
# Use --debug flag to render out invalid YAML
