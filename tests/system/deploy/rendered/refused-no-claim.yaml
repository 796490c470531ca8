# By Helm from the chart with the digest cdfc886b0a7de1ff319b66e9ae79db44c4638eb294239de58e6e3232bf16e7c6
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): a directory in backup.url and backup.claimName belong together: give both, or an s3:// URL
# Use --debug flag to render out invalid YAML
