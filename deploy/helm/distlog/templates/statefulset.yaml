{{- include "distlog.defaults" . -}}
{{- include "distlog.checked" . -}}
{{- include "distlog.checkedShards" . -}}
{{ include "distlog.eachShard" (list "distlog.statefulSet" .) }}

{{- define "distlog.statefulSet" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "distlog.shardName" . }}
  labels:
    {{- include "distlog.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "distlog.nodes" . }}
  replicas: {{ .Values.replicas }}
  # Start all pods at once: a node is ready only when there is a leader, which needs the other nodes.  Updates still replace one pod at a
  # time, from the last to the first, and wait until each is ready.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "distlog.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "distlog.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      automountServiceAccountToken: {{ .Values.automountServiceAccountToken }}
      # Service variables would begin with DISTLOG_, and a node could mistake them for its settings.
      enableServiceLinks: false
      # A node transfers leadership, drains its calls and exits within 5 s, or 30 s with a long checkpoint.
      terminationGracePeriodSeconds: 30
      securityContext:
        {{- include "distlog.podSecurity" . | nindent 8 }}
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if .Values.affinity }}
      affinity:
        {{- include "distlog.affinity" . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        {{- include "distlog.spread" . | nindent 8 }}
      {{- with .Values.journal.move }}
      initContainers:
        - name: move-journal
          image: "{{ $.Values.image.repository }}:{{ $.Values.image.tag | default $.Chart.AppVersion }}"
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args:
            - move-journal
            - --data-dir=/var/lib/distlog
            - {{ eq . "out" | ternary "--to=/var/lib/distlog-journal" "--back" }}
          resources:
            {{- toYaml $.Values.resources | nindent 12 }}
          securityContext:
            {{- include "distlog.containerSecurity" $ | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/distlog
            - name: journal
              mountPath: /var/lib/distlog-journal
      {{- end }}
      containers:
        - name: distlog
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - serve
            - --node-id=$(NODE_ID)
            - --data-dir=/var/lib/distlog
            {{- if and .Values.journal.size (ne .Values.journal.move "back") }}
            - --journal-dir=/var/lib/distlog-journal
            {{- end }}
            - --listen=0.0.0.0:8400
            - --peer-listen=0.0.0.0:8401
            - --http-listen=0.0.0.0:8404
            {{- if .Values.schemaRegistry }}
            {{- $service := printf "%s.%s" (include "distlog.name" .) .Release.Namespace }}
            - --console-listen={{ .Values.consoleListen | default "0.0.0.0:8405" }}
            - --console-hosts={{ include "distlog.name" . }},{{ $service }},{{ $service }}.svc,{{ $service }}.svc.cluster.local
            {{- else if .Values.consoleListen }}
            - --console-listen={{ .Values.consoleListen }}
            {{- end }}
            {{- with .Values.kafkaExternalAddress }}
            - --kafka-listen=0.0.0.0:9092,0.0.0.0:9094
            - --kafka-advertise=$(NODE_ID).{{ include "distlog.nodes" $ }}.{{ $.Release.Namespace }}.svc:9092,{{ . }}
            {{- else }}
            - --kafka-listen=0.0.0.0:9092
            {{- end }}
            - --advertise=$(NODE_ID).{{ include "distlog.nodes" . }}.{{ .Release.Namespace }}.svc:8400
            - --peer-advertise=$(NODE_ID).{{ include "distlog.nodes" . }}.{{ .Release.Namespace }}.svc:8401
            # The same for every pod and every start: the nodes form a cluster once, and rejoin it afterwards.
            - --join={{ include "distlog.members" . }}
            {{- if .shard }}
            # A data shard may always form a group: shard 0 refuses a second group with the same number.
            - --expect={{ include "distlog.memberCount" . }}
            - --shard={{ .shard }}
            - --first-shard={{ include "distlog.members" (omit . "shard") | replace ":8400" ":8401" }}
            {{- else if .Values.expect }}
            - --expect={{ .Values.expect }}
            {{- end }}
            {{- if .Values.insecure }}
            - --insecure
            {{- else }}
            - --tls-cert=/etc/distlog/tls/{{ .Values.tls.certKey }}
            - --tls-key=/etc/distlog/tls/{{ .Values.tls.keyKey }}
            - --tls-ca=/etc/distlog/tls/{{ .Values.tls.caKey }}
            {{- end }}
            {{- with .Values.objectStore.url }}
            - {{ printf "--object-store=%s" . | quote }}
            {{- end }}
            {{- with .Values.extraArgs }}
            {{- /* Each shard discovers its own nodes. */}}
            {{- $first := printf "dns://%s." (include "distlog.nodes" (omit $ "shard")) }}
            {{- toYaml . | replace $first (printf "dns://%s." (include "distlog.nodes" $)) | nindent 12 }}
            {{- end }}
          env:
            # A pod keeps its name and its volume when it moves to another machine.
            - name: NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            {{- $keyFileSecret := include "distlog.keyFileSecret" .Values.objectStore }}
            {{- if $keyFileSecret }}
            - name: GOOGLE_APPLICATION_CREDENTIALS
              value: /etc/distlog/store/key.json
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- if and .Values.objectStore.secretName (not $keyFileSecret) }}
          envFrom:
            - secretRef:
                name: {{ .Values.objectStore.secretName }}
          {{- end }}
          ports:
            - name: grpc
              containerPort: 8400
            - name: peer
              containerPort: 8401
            - name: http
              containerPort: 8404
            - name: kafka
              containerPort: 9092
            {{- /* Only shard 0 serves HTTP, and a Service sends nothing to a pod that lacks the port's name. */}}
            {{- if and .Values.schemaRegistry (not .shard) }}
            - name: console
              containerPort: 8405
            {{- end }}
            {{- if .Values.kafkaExternalAddress }}
            - name: kafka-external
              containerPort: 9094
            {{- end }}
          # Recovery can take long on a large disk, so allow 10 minutes for a start.
          startupProbe:
            httpGet:
              path: /livez
              port: http
              scheme: {{ include "distlog.scheme" . | upper }}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          # Restart only a process that stops responding.  A restart does not help a node without a leader or with a full disk.
          livenessProbe:
            httpGet:
              path: /livez
              port: http
              scheme: {{ include "distlog.scheme" . | upper }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
              scheme: {{ include "distlog.scheme" . | upper }}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- include "distlog.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/distlog
            {{- if .Values.journal.size }}
            - name: journal
              mountPath: /var/lib/distlog-journal
            {{- end }}
            {{- if .Values.tls.secretName }}
            - name: tls
              mountPath: /etc/distlog/tls
              readOnly: true
            {{- end }}
            {{- if .Values.objectStore.claimName }}
            - name: history
              mountPath: {{ .Values.objectStore.url | quote }}
            {{- end }}
            {{- if $keyFileSecret }}
            - name: store-key
              mountPath: /etc/distlog/store
              readOnly: true
            {{- end }}
      {{- if or .Values.tls.secretName .Values.objectStore.claimName $keyFileSecret }}
      volumes:
        {{- with $keyFileSecret }}
        - name: store-key
          secret:
            secretName: {{ . }}
            items: [{key: key.json, path: key.json}]
            defaultMode: 0400
        {{- end }}
        {{- with .Values.objectStore.claimName }}
        - name: history
          persistentVolumeClaim:
            claimName: {{ . }}
        {{- end }}
        {{- if .Values.tls.secretName }}
        - name: tls
          secret:
            secretName: {{ .Values.tls.secretName }}
            # With fsGroup, only the owner and the pod's group can read the files.
            defaultMode: 0400
        {{- end }}
      {{- end }}
  # Scaling down keeps the volumes.  Delete them when you remove the node (docs/operate/deploy.md).
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          {{- include "distlog.selector" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
    {{- if .Values.journal.size }}
    - metadata:
        name: journal
        labels:
          {{- include "distlog.selector" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.journal.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.journal.size }}
    {{- end }}
{{- end }}
