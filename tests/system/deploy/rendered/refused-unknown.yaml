# By Helm from the chart with the digest 77474fba89165f9da50ae2f572c5062516d37e9f16d3f3c91b61a96010961ad8
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
