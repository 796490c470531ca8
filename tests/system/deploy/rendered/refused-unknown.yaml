# By Helm from the chart with the digest 008438770aeb51848691a5e292312ed404be7551f011ad4f100662e6273a5463
# Error: values don't meet the specifications of the schema(s) in the following chart(s):
# distlog:
# - at '': additional properties 'replica' not allowed
