# By Helm from the chart with the digest 02ff15012c3eda0ce6eeb894e12bde17545df5f27146ae154098710603ba39c2
# Error: execution error at (distlog/templates/statefulset.yaml:1:4): a directory in backup.url and backup.claimName belong together: give both, or an s3:// URL
# Use --debug flag to render out invalid YAML
