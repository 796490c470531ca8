# By Helm from the chart with the digest 008438770aeb51848691a5e292312ed404be7551f011ad4f100662e6273a5463
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): give backup.tls.secretName: the backup job needs a client certificate
# Use --debug flag to render out invalid YAML
