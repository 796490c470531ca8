# By Helm from the chart with the digest 2ffad2df8671c84503b0403204e70b5a08d9e60c39af81d82737cf2a279e6b36
# Error: execution error at (distlog/templates/statefulset.yaml:1:4): replicas must be at least expect: fewer nodes can never form a cluster
# Use --debug flag to render out invalid YAML
