{{/*
`helm upgrade --reuse-values` replaces values.yaml by that of the installed chart.  So the default of every value that the first release
lacked is repeated here, and a template that reads such a value first includes "distlog.defaults".
*/}}
{{- define "distlog.laterValues" -}}
shards: 1
lowerShardsTo: 0
topologySpreadConstraints: []
kafkaExternalAddress: ""
consoleListen: ""
schemaRegistry: false
minReadySeconds: 35
journal: {size: "", className: "", move: ""}
objectStore: {url: "", secretName: "", claimName: ""}
serviceAccountName: ""
automountServiceAccountToken: false
backup:
  url: ""
  schedule: "17 3 * * *"
  keep: 7
  secretName: ""
  claimName: ""
  serviceAccountName: ""
  podLabels: {}
  tls: {secretName: "", certKey: tls.crt, keyKey: tls.key, caKey: ca.crt}
  resources: {requests: {cpu: 250m, memory: 256Mi}, limits: {memory: 1Gi}}
{{- end -}}

{{- define "distlog.defaults" -}}
{{- include "distlog.fill" (list .Values (include "distlog.laterValues" . | fromYaml)) -}}
{{- end -}}

{{/* Adds the missing keys.  `merge` would also replace a 0, and restore a resource limit that the user has removed. */}}
{{- define "distlog.fill" -}}
{{- $values := first . -}}
{{- range $key, $default := last . -}}
{{- if not (hasKey $values $key) -}}
{{- $_ := set $values $key $default -}}
{{- else if and (kindIs "map" $default) (ne $key "resources") -}}
{{- include "distlog.fill" (list (get $values $key) $default) -}}
{{- end -}}
{{- end -}}
{{- end -}}
