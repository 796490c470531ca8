# By Helm from the chart with the digest a6af164f7f342eaf7c4caf46ce6e07c2b5bdbd82ac37ac6f17637e7697db5f37
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
