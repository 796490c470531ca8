{{- include "distlog.defaults" . -}}
{{- if .Values.backup.url -}}
{{- $url := .Values.backup.url -}}
{{- $keyFileSecret := include "distlog.keyFileSecret" .Values.backup -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  # The name of a CronJob has at most 52 characters.
  name: {{ include "distlog.name" . | trunc 45 | trimSuffix "-" }}-backup
  labels:
    {{- include "distlog.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # Each attempt continues the upload of the one before.
      backoffLimit: 3
      template:
        metadata:
          # Not the labels of the nodes, or the services would send clients here.
          labels:
            app.kubernetes.io/name: {{ .Chart.Name }}-backup
            app.kubernetes.io/instance: {{ .Release.Name }}
            {{- with .Values.backup.podLabels }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        spec:
          restartPolicy: Never
          {{- with .Values.imagePullSecrets }}
          imagePullSecrets:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with .Values.backup.serviceAccountName }}
          serviceAccountName: {{ . }}
          {{- end }}
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            {{- include "distlog.podSecurity" . | nindent 12 }}
          # The prune runs only after a backup has succeeded.
          initContainers:
            - name: backup
              args:
                - backup
                - {{ $url | quote }}
                - --server={{ include "distlog.allMembers" . }}
                {{- if not .Values.insecure }}
                - --tls-cert=/etc/distlog/tls/{{ .Values.backup.tls.certKey }}
                - --tls-key=/etc/distlog/tls/{{ .Values.backup.tls.keyKey }}
                - --tls-ca=/etc/distlog/tls/{{ .Values.backup.tls.caKey }}
                {{- end }}
              {{- include "distlog.backupContainer" . | nindent 14 }}
          containers:
            - name: prune
              args: [backup, prune, {{ $url | quote }}, --keep={{ .Values.backup.keep }}]
              {{- include "distlog.backupContainer" . | nindent 14 }}
          {{- if or (not .Values.insecure) .Values.backup.claimName $keyFileSecret }}
          volumes:
            {{- with $keyFileSecret }}
            - name: store-key
              secret:
                secretName: {{ . }}
                items: [{key: key.json, path: key.json}]
                defaultMode: 0400
            {{- end }}
            {{- if not .Values.insecure }}
            - name: tls
              secret:
                secretName: {{ .Values.backup.tls.secretName }}
                defaultMode: 0400
            {{- end }}
            {{- with .Values.backup.claimName }}
            - name: backups
              persistentVolumeClaim:
                claimName: {{ . }}
            {{- end }}
          {{- end }}
{{- end }}

{{- define "distlog.backupContainer" -}}
{{- $keyFileSecret := include "distlog.keyFileSecret" .Values.backup -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- if $keyFileSecret }}
env:
  - name: GOOGLE_APPLICATION_CREDENTIALS
    value: /etc/distlog/store/key.json
{{- else if .Values.backup.secretName }}
envFrom:
  - secretRef:
      name: {{ .Values.backup.secretName }}
{{- end }}
resources:
  {{- toYaml .Values.backup.resources | nindent 2 }}
securityContext:
  {{- include "distlog.containerSecurity" . | nindent 2 }}
{{- if or (not .Values.insecure) .Values.backup.claimName $keyFileSecret }}
volumeMounts:
  {{- if $keyFileSecret }}
  - name: store-key
    mountPath: /etc/distlog/store
    readOnly: true
  {{- end }}
  {{- if not .Values.insecure }}
  - name: tls
    mountPath: /etc/distlog/tls
    readOnly: true
  {{- end }}
  {{- if .Values.backup.claimName }}
  - name: backups
    mountPath: {{ .Values.backup.url | quote }}
  {{- end }}
{{- end }}
{{- end -}}
