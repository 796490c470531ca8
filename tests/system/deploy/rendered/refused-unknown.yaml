# By Helm from the chart with the digest 7c4ed6dbd4df2b15412c2ed4900c35a0b8e27827b642c2d521f58a0603bbf3b1
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
