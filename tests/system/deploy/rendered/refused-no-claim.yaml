# By Helm from the chart with the digest df3cec663402545a7c71a6994e68f5c47bae117eb331c48056685ee686cb90dd
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): a directory in backup.url and backup.claimName belong together: give both, or an s3:// URL
# Use --debug flag to render out invalid YAML
