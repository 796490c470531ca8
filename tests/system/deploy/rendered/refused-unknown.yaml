# By Helm from the chart with the digest 0a644345ff6f68913f5bcc9a0941b7ab5b9f8825203042cffce97c2f88c1b34e
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
