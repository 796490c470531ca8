# By Helm from the chart with the digest 008438770aeb51848691a5e292312ed404be7551f011ad4f100662e6273a5463
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): give serviceMonitor.tls.secretName: the secret of the nodes has a certificate for each of them, and Prometheus needs one of its own
# Use --debug flag to render out invalid YAML
