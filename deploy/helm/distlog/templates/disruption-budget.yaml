{{ include "distlog.eachShard" (list "distlog.disruptionBudget" .) }}

{{- define "distlog.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "distlog.shardName" . }}
  labels:
    {{- include "distlog.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ .Values.disruptionBudget.maxUnavailable }}
  selector:
    matchLabels:
      {{- include "distlog.selector" . | nindent 6 }}
{{- end }}
