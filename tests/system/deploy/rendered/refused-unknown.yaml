# By Helm from the chart with the digest df3cec663402545a7c71a6994e68f5c47bae117eb331c48056685ee686cb90dd
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
