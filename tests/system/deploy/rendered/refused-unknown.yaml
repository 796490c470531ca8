# By Helm from the chart with the digest cdfc886b0a7de1ff319b66e9ae79db44c4638eb294239de58e6e3232bf16e7c6
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
