# By Helm from the chart with the digest a6af164f7f342eaf7c4caf46ce6e07c2b5bdbd82ac37ac6f17637e7697db5f37
# Error: execution error at (distlog/templates/statefulset.yaml:1:4): give objectStore.secretName, a secret with the keys for S3, or add ?credentials=machine to the URL
# Use --debug flag to render out invalid YAML
