# By Helm from the chart with the digest df3cec663402545a7c71a6994e68f5c47bae117eb331c48056685ee686cb90dd
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): journal.move needs journal.size: keep the journal's volume until every node has moved its journal back
# Use --debug flag to render out invalid YAML
