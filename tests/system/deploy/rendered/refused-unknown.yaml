# By Helm from the chart with the digest 9663eed963d7981e42dbd75c709bbe753e4667b1747272877e55c54307a9f3fc
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
