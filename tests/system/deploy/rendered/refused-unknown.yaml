# By Helm from the chart with the digest f604ba2bc2b2edb958ab5ef292df7f56a0093c10920da7160669153fd3b04f86
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
