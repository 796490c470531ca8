{{/*
An object in the release's namespace, as JSON: include "distlog.live" (list KIND NAME .).  It is empty if there is none, and in
`helm template`, which asks no cluster.
*/}}
{{- define "distlog.live" -}}
{{ lookup "v1" (index . 0) (last .).Release.Namespace (index . 1) | toJson }}
{{- end -}}
