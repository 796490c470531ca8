# By Helm from the chart with the digest db178563d3ea028a8e1fb8e595bb57c09edc99def900aa4abf185067782ce8a5
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
