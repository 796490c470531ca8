{{ include "distlog.eachShard" (list "distlog.services" .) }}

{{- define "distlog.services" -}}
# The headless service: one DNS name for each node, and one for all of them.  Nodes and redirected clients use it.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "distlog.nodes" . }}
  labels:
    {{- include "distlog.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "distlog.selector" . | nindent 4 }}
  ports:
    - name: grpc
      port: 8400
      targetPort: grpc
    - name: peer
      port: 8401
      targetPort: peer
    # Kafka clients connect to the leader by its name.
    - name: kafka
      port: 9092
      targetPort: kafka
{{- if not .shard }}
---
# The service for clients.  The first node that a client reaches tells it the addresses of the others.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "distlog.name" . }}
  labels:
    {{- include "distlog.labels" . | nindent 4 }}
    app.kubernetes.io/component: client
spec:
  selector:
    {{- if eq (int .Values.shards) 1 }}
    {{- include "distlog.selector" . | nindent 4 }}
    {{- else }}
    # The nodes of all shards, so that clients can connect while shard 0 is down.
    {{- include "distlog.clusterLabel" . | nindent 4 }}
    {{- end }}
  ports:
    - name: grpc
      port: 8400
      targetPort: grpc
    - name: kafka
      port: 9092
      targetPort: kafka
    {{- if .Values.schemaRegistry }}
    - name: console
      port: 8405
      targetPort: console
    {{- end }}
{{- end }}
---
# The service for monitoring.  It includes nodes that are not ready, which matter most.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "distlog.shardName" . }}-http
  labels:
    {{- /* The labels of shard 0, so that one ServiceMonitor scrapes all shards as one job. */}}
    {{- include "distlog.labels" (omit . "shard") | nindent 4 }}
    app.kubernetes.io/component: http
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "distlog.selector" . | nindent 4 }}
  ports:
    - name: http
      port: 8404
      targetPort: http
{{- end }}
