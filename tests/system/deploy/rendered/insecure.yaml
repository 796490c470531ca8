# By Helm from the chart with the digest db178563d3ea028a8e1fb8e595bb57c09edc99def900aa4abf185067782ce8a5
---
# Source: distlog/templates/disruption-budget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: distlog
  labels:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: distlog-0.1.0
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: distlog
      app.kubernetes.io/instance: distlog
---
# Source: distlog/templates/services.yaml
# For the nodes, and for clients that were told where each is: the name of every node, and one that stands for all of them.
apiVersion: v1
kind: Service
metadata:
  name: distlog-nodes
  labels:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: distlog-0.1.0
spec:
  clusterIP: None
  # Nodes that wait for each other are not ready, and must be found.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
  ports:
    - name: grpc
      port: 8400
      targetPort: grpc
    - name: peer
      port: 8401
      targetPort: peer
    # A Kafka client is sent to the leader by its name.
    - name: kafka
      port: 9092
      targetPort: kafka
---
# Source: distlog/templates/services.yaml
# Where clients find the first node; it tells them where the others are.
apiVersion: v1
kind: Service
metadata:
  name: distlog
  labels:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: distlog-0.1.0
    app.kubernetes.io/component: client
spec:
  selector:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
  ports:
    - name: grpc
      port: 8400
      targetPort: grpc
    - name: kafka
      port: 9092
      targetPort: kafka
---
# Source: distlog/templates/services.yaml
# For monitoring, which wants to hear from nodes that are not ready above all.
apiVersion: v1
kind: Service
metadata:
  name: distlog-http
  labels:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: distlog-0.1.0
    app.kubernetes.io/component: http
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
  ports:
    - name: http
      port: 8404
      targetPort: http
---
# Source: distlog/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: distlog
  labels:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: distlog-0.1.0
spec:
  serviceName: distlog-nodes
  replicas: 3
  # All at once: a node is ready when there is a leader, and there is none before the others have started.  An update goes one by one
  # all the same, from the last to the first, each when the one before is ready.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 5
  selector:
    matchLabels:
      app.kubernetes.io/name: distlog
      app.kubernetes.io/instance: distlog
  template:
    metadata:
      labels:
        app.kubernetes.io/name: distlog
        app.kubernetes.io/instance: distlog
        app.kubernetes.io/version: "0.3.0"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: distlog-0.1.0
    spec:
      automountServiceAccountToken: false
      # Variables of services would begin with DISTLOG_, as settings do, and a node refuses what it does not know.
      enableServiceLinks: false
      # A node hands over leadership, drains and is gone within 5 s.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # A large volume is not walked at every start.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      # Nodes on one machine are lost together.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: distlog
              app.kubernetes.io/instance: distlog
      containers:
        - name: distlog
          image: "distlog:0.3.0"
          imagePullPolicy: IfNotPresent
          args:
            - serve
            - --node-id=$(NODE_ID)
            - --data-dir=/var/lib/distlog
            - --listen=0.0.0.0:8400
            - --peer-listen=0.0.0.0:8401
            - --http-listen=0.0.0.0:8404
            - --kafka-listen=0.0.0.0:9092
            - --advertise=$(NODE_ID).distlog-nodes.default.svc:8400
            - --peer-advertise=$(NODE_ID).distlog-nodes.default.svc:8401
            # The same on every pod, at the first start and at every other: they form a cluster once, and join or find it afterwards.
            - --join=distlog-0.distlog-nodes.default.svc:8400,distlog-1.distlog-nodes.default.svc:8400,distlog-2.distlog-nodes.default.svc:8400
            - --expect=3
            - --insecure
          env:
            # The name of the pod stays when it moves to another machine, and so does its volume.
            - name: NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          ports:
            - name: grpc
              containerPort: 8400
            - name: peer
              containerPort: 8401
            - name: http
              containerPort: 8404
            - name: kafka
              containerPort: 9092
          # A start reads what the disk has, which takes as long as it takes: it is ended after 10 minutes without an answer.
          startupProbe:
            httpGet:
              path: /livez
              port: http
              scheme: HTTP
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          # Only a process that does not answer any more is ended: one without a leader or with a full disk does not get better by that.
          livenessProbe:
            httpGet:
              path: /livez
              port: http
              scheme: HTTP
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
              scheme: HTTP
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/distlog
  # The volume of a node that is scaled away stays: whoever removes the node deletes it (docs/operate/deploy.md).
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          app.kubernetes.io/name: distlog
          app.kubernetes.io/instance: distlog
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
---
# Source: distlog/templates/notes.yaml
notes: |
  3 empty nodes form a cluster and then take records:
  
    kubectl --namespace default rollout status statefulset/distlog
    kubectl --namespace default exec distlog-0 -- distlog cluster status --server distlog.default.svc:8400
  
  Clients in the cluster connect to distlog.default.svc:8400, and Kafka clients to port 9092 there.
  Nothing is encrypted, and every pod that reaches the ports may do everything.
---
# Source: distlog/templates/service-monitor.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: distlog
  labels:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
    app.kubernetes.io/version: "0.3.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: distlog-0.1.0
spec:
  # The job of every series is "distlog", by which the alert rules go; otherwise it would be the name of the service.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      app.kubernetes.io/name: distlog
      app.kubernetes.io/instance: distlog
      app.kubernetes.io/component: http
  endpoints:
    - port: http
      path: /metrics
      interval: 15s
      # By which the alert rules tell this cluster from others in the namespace.
      relabelings:
        - targetLabel: release
          replacement: "distlog"
      scheme: http
