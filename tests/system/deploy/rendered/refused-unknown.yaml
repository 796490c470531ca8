# By Helm from the chart with the digest b924b6f4ff6fc095b5bdee173fe3c6f352a619550b6f79996be46fa047d58d03
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
