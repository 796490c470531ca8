{{/* The name of all resources: the release's name, followed by the chart's unless it contains that already. */}}
{{- define "distlog.name" -}}
{{- if contains .Chart.Name .Release.Name -}}
{{- .Release.Name | trunc 50 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name .Chart.Name | trunc 50 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{/*
Renders a template once for each shard: include "distlog.eachShard" (list TEMPLATE .).  The template finds the number in .shard.  Without
that key, the names below are those of shard 0.
*/}}
{{- define "distlog.eachShard" -}}
{{- $root := last . -}}
{{- include "distlog.defaults" $root -}}
{{- range $shard := until (int $root.Values.shards) -}}
{{- if $shard }}{{ print "\n---\n" }}{{ end -}}
{{- include (first $) (set (pick $root "Values" "Release" "Chart") "shard" $shard) -}}
{{- end -}}
{{- end -}}

{{/* The name of a shard's resources.  That of a StatefulSet has at most 52 characters. */}}
{{- define "distlog.shardName" -}}
{{- if .shard -}}
{{ include "distlog.name" . | trunc 48 | trimSuffix "-" }}-s{{ .shard }}
{{- else -}}
{{ include "distlog.name" . }}
{{- end -}}
{{- end -}}

{{/* The DNS name of all nodes of a shard, including those that are not ready. */}}
{{- define "distlog.nodes" -}}
{{ include "distlog.shardName" . }}-nodes
{{- end -}}

{{/* The number of pods in --join. */}}
{{- define "distlog.memberCount" -}}
{{ .Values.expect | default (min 3 .Values.replicas) }}
{{- end -}}

{{/*
The client addresses of the first pods, by name, because certificates contain no IP addresses.  There are exactly as many as `expect`: no
cluster forms then until all of them answer, including a restored one.
*/}}
{{- define "distlog.members" -}}
{{- $domain := printf "%s.%s.svc" (include "distlog.nodes" .) .Release.Namespace -}}
{{- range $ordinal := until (int (include "distlog.memberCount" .)) -}}
{{- if $ordinal }},{{ end -}}
{{ include "distlog.shardName" $ }}-{{ $ordinal }}.{{ $domain }}:8400
{{- end -}}
{{- end -}}

{{/* The same for all shards. */}}
{{- define "distlog.allMembers" -}}
{{ include "distlog.eachShard" (list "distlog.members" .) | replace "\n---\n" "," }}
{{- end -}}

{{/*
The selector labels.  Never change them: the selector of a StatefulSet is immutable.  A data shard has another name, so that the
selectors of shard 0 miss its pods.
*/}}
{{- define "distlog.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}{{ with .shard }}-s{{ . }}{{ end }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{/* The label that the nodes of all shards have. */}}
{{- define "distlog.clusterLabel" -}}
distlog/cluster: {{ include "distlog.name" . }}
{{- end -}}

{{- define "distlog.labels" -}}
{{ include "distlog.selector" . }}
{{ include "distlog.clusterLabel" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end -}}

{{/* The scheme of the monitoring port. */}}
{{- define "distlog.scheme" -}}
{{ if .Values.insecure }}http{{ else }}https{{ end }}
{{- end -}}

{{- define "distlog.podSecurity" -}}
runAsNonRoot: true
runAsUser: 10001
runAsGroup: 10001
fsGroup: 10001
# Do not change the owner of every file at every start.
fsGroupChangePolicy: OnRootMismatch
seccompProfile:
  type: RuntimeDefault
{{- end -}}

{{- define "distlog.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end -}}

{{/* Refuses values that contradict each other, and requires an explicit choice for or against TLS. */}}
{{- define "distlog.checked" -}}
{{- if and .Values.tls.secretName .Values.insecure -}}
{{- fail "tls.secretName and insecure are mutually exclusive: give one of them" -}}
{{- end -}}
{{- if not (or .Values.tls.secretName .Values.insecure) -}}
{{- fail "give tls.secretName, a secret with certificates, or insecure=true if everybody in the network may do everything" -}}
{{- end -}}
{{- $own := .Values.serviceMonitor.tls -}}
{{- if and .Values.serviceMonitor.enabled (not .Values.insecure) (not $own.secretName) (contains "$(NODE_ID)" .Values.tls.certKey) -}}
{{- fail "give serviceMonitor.tls.secretName: each node has its own certificate, so Prometheus needs its own too" -}}
{{- end -}}
{{- range $name, $store := pick .Values "backup" "objectStore" -}}
{{- if ne (hasPrefix "/" $store.url) (not (empty $store.claimName)) -}}
{{- fail (printf "a directory in %s.url and %s.claimName belong together: give both, or the URL of a bucket" $name $name) -}}
{{- end -}}
{{- if and (regexMatch "^(s3|az|gs)://" $store.url) (not $store.secretName) (not (contains "credentials=machine" $store.url)) -}}
{{- fail (printf "give %s.secretName, a secret with the credentials, or give the URL the option credentials=machine" $name) -}}
{{- end -}}
{{- if and (hasPrefix "az://" $store.url) (not (regexMatch "[?&]account=" $store.url)) -}}
{{- fail (printf "%s.url needs the storage account: az://CONTAINER/PREFIX?account=NAME" $name) -}}
{{- end -}}
{{- end -}}
{{- if and .Values.backup.url (not .Values.insecure) (not .Values.backup.tls.secretName) -}}
{{- fail "give backup.tls.secretName: the backup job needs a client certificate" -}}
{{- end -}}
{{- if and .Values.journal.move (not .Values.journal.size) -}}
{{- fail "journal.move needs journal.size: keep the journal's volume until every node has moved its journal back" -}}
{{- end -}}
{{- if and .Values.schemaRegistry (not (has .Values.consoleListen (list "" "0.0.0.0:8405" "[::]:8405"))) -}}
{{- fail "schemaRegistry opens port 8405 to other pods: leave consoleListen empty" -}}
{{- end -}}
{{- if lt (int .Values.replicas) (int .Values.expect) -}}
{{- fail "replicas must be at least expect: fewer nodes can never form a cluster" -}}
{{- end -}}
{{- end -}}

{{/* The secret of `objectStore` or `backup`, if pods mount it.  Google's key is a file, and all other credentials are variables. */}}
{{- define "distlog.keyFileSecret" -}}
{{- if and (hasPrefix "gs://" .url) (not (contains "credentials=machine" .url)) -}}
{{- .secretName -}}
{{- end -}}
{{- end -}}
