# By Helm from the chart with the digest 02ff15012c3eda0ce6eeb894e12bde17545df5f27146ae154098710603ba39c2
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
