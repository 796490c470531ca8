# By Helm from the chart with the digest 77474fba89165f9da50ae2f572c5062516d37e9f16d3f3c91b61a96010961ad8
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): journal.move needs journal.size: keep the journal's volume until every node has moved its journal back
# Use --debug flag to render out invalid YAML
