{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "distlog.name" . }}
  labels:
    {{- include "distlog.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The alert rules select job="distlog".  By default the job would be the name of the service.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "distlog.selector" . | nindent 6 }}
      app.kubernetes.io/component: http
  endpoints:
    - port: http
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      # The alert rules use this label to tell the clusters of one namespace apart.
      relabelings:
        - targetLabel: release
          replacement: {{ .Release.Name | quote }}
      scheme: {{ include "distlog.scheme" . }}
      {{- if not .Values.insecure }}
      {{- $own := .Values.serviceMonitor.tls }}
      {{- $secret := $own.secretName | default .Values.tls.secretName }}
      # Prometheus needs a client certificate.  Without one, a node serves only its health pages.
      tlsConfig:
        # Prometheus scrapes pods by IP address, but certificates contain host names.
        serverName: {{ $own.serverName | default (printf "%s.%s.svc" (include "distlog.name" .) .Release.Namespace) }}
        ca:
          secret:
            name: {{ $secret }}
            key: {{ $own.caKey | default .Values.tls.caKey }}
        cert:
          secret:
            name: {{ $secret }}
            key: {{ $own.certKey | default .Values.tls.certKey }}
        keySecret:
          name: {{ $secret }}
          key: {{ $own.keyKey | default .Values.tls.keyKey }}
      {{- end }}
{{- end }}
