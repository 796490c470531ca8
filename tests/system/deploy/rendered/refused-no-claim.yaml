# By Helm from the chart with the digest 008438770aeb51848691a5e292312ed404be7551f011ad4f100662e6273a5463
# Error: execution error at (distlog/templates/statefulset.yaml:2:4): a directory in backup.url and backup.claimName belong together: give both, or an s3:// URL
# Use --debug flag to render out invalid YAML
