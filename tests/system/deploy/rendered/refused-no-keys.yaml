# By Helm from the chart with the digest df3cec663402545a7c71a6994e68f5c47bae117eb331c48056685ee686cb90dd
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): give objectStore.secretName, a secret with the keys for S3, or add ?credentials=machine to the URL
# Use --debug flag to render out invalid YAML
