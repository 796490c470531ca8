# By Helm from the chart with the digest abc90e93d6596dc7ee7d20677a818b97a444a6ebabe3c52b7d5fa89c0d19be5e
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
