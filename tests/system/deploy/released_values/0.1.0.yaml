# The chart's values.yaml of 0.1.0, without comments.
image:
  repository: distlog
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
replicas: 3
expect: 3
tls:
  secretName: ""
  certKey: tls.crt
  keyKey: tls.key
  caKey: ca.crt
insecure: false
extraArgs: []
extraEnv: []
storage:
  size: 10Gi
  className: ""
resources:
  requests:
    cpu: 500m
    memory: 512Mi
  limits:
    memory: 2Gi
disruptionBudget:
  maxUnavailable: 1
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
  tls:
    secretName: ""
    certKey: ""
    keyKey: ""
    caKey: ""
    serverName: ""
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
