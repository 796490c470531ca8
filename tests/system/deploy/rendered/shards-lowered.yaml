---
# Source: distlog/templates/disruption-budget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: distlog
  labels:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
    distlog/cluster: distlog
    app.kubernetes.io/version: "0.12.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: distlog-0.12.0
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: distlog
      app.kubernetes.io/instance: distlog
---
# Source: distlog/templates/services.yaml
# The headless service: one DNS name for each node, and one for all of them.  Nodes and redirected clients use it.
apiVersion: v1
kind: Service
metadata:
  name: distlog-nodes
  labels:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
    distlog/cluster: distlog
    app.kubernetes.io/version: "0.12.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: distlog-0.12.0
spec:
  clusterIP: None
  # Nodes must find each other before they can become ready.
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
    # Kafka clients connect to the leader by its name.
    - name: kafka
      port: 9092
      targetPort: kafka
---
# Source: distlog/templates/services.yaml
# The service for clients.  The first node that a client reaches tells it the addresses of the others.
apiVersion: v1
kind: Service
metadata:
  name: distlog
  labels:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
    distlog/cluster: distlog
    app.kubernetes.io/version: "0.12.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: distlog-0.12.0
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
# The service for monitoring.  It includes nodes that are not ready, which matter most.
apiVersion: v1
kind: Service
metadata:
  name: distlog-http
  labels:
    app.kubernetes.io/name: distlog
    app.kubernetes.io/instance: distlog
    distlog/cluster: distlog
    app.kubernetes.io/version: "0.12.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: distlog-0.12.0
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
    distlog/cluster: distlog
    app.kubernetes.io/version: "0.12.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: distlog-0.12.0
spec:
  serviceName: distlog-nodes
  replicas: 3
  # Start all pods at once: a node is ready only when there is a leader, which needs the other nodes.  Updates still replace one pod at a
  # time, from the last to the first, and wait until each is ready.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 35
  selector:
    matchLabels:
      app.kubernetes.io/name: distlog
      app.kubernetes.io/instance: distlog
  template:
    metadata:
      labels:
        app.kubernetes.io/name: distlog
        app.kubernetes.io/instance: distlog
        distlog/cluster: distlog
        app.kubernetes.io/version: "0.12.0"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: distlog-0.12.0
    spec:
      automountServiceAccountToken: false
      # Service variables would begin with DISTLOG_, and a node could mistake them for its settings.
      enableServiceLinks: false
      # A node transfers leadership, drains its calls and exits within 5 s, or 30 s with a long checkpoint.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Do not change the owner of every file at every start.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - labelSelector:
            matchLabels:
              app.kubernetes.io/instance: distlog
              app.kubernetes.io/name: distlog
          maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
      containers:
        - name: distlog
          image: "distlog:0.12.0"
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
            # The same for every pod and every start: the nodes form a cluster once, and rejoin it afterwards.
            - --join=distlog-0.distlog-nodes.default.svc:8400,distlog-1.distlog-nodes.default.svc:8400,distlog-2.distlog-nodes.default.svc:8400
            - --expect=3
            - --insecure
          env:
            # A pod keeps its name and its volume when it moves to another machine.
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
          # Recovery can take long on a large disk, so allow 10 minutes for a start.
          startupProbe:
            httpGet:
              path: /livez
              port: http
              scheme: HTTP
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          # Restart only a process that stops responding.  A restart does not help a node without a leader or with a full disk.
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
  # Scaling down keeps the volumes.  Delete them when you remove the node (docs/operate/deploy.md).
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
  3 empty nodes form a cluster and then accept writes:
  
    kubectl --namespace default rollout status statefulset/distlog
    kubectl --namespace default exec distlog-0 -- distlog cluster status --server distlog.default.svc:8400
  
  Clients in the cluster connect to distlog.default.svc:8400, and Kafka clients to port 9092 there.
  For the console, forward port 8405 of distlog-0 with `kubectl port-forward`.
  Nothing is encrypted, and every pod that reaches the ports may do everything.
