apiVersion: v1
kind: ServiceAccount
metadata:
  name: quorate
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
  labels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: daemon }
spec:
  serviceName: quorate-admin
  # A region must have exactly one member. To add daemons, scale replicas.yaml.
  replicas: 1
  # The default, OrderedReady, never replaces a pod that is not ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: daemon }
  template:
    metadata:
      labels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: daemon, quorate-serves: callers }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8083"
    spec:
      serviceAccountName: quorate
      automountServiceAccountToken: false
      # The daemon could mistake service variables for settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      # Covers `drain_wait`, 10 s for requests in flight, 10 s to return leases (`drain_within`), and the
      # exit.
      terminationGracePeriodSeconds: 40
      containers:
        - name: quorate
          image: quorate
          imagePullPolicy: IfNotPresent
          args: [serve]
          env:
            - { name: QUORATE_CONFIG, value: /etc/quorate/region.yaml }
            - { name: QUORATE_ADMIN_TOKEN_FILE, value: /run/quorate/admin-token }
          ports:
            - { name: http, containerPort: 8080 }
            - { name: grpc, containerPort: 8081 }
            - { name: peer, containerPort: 8082 }
            - { name: admin, containerPort: 8083 }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            # No CPU limit: a throttled daemon answers after Envoy has timed out.
            requests: { cpu: 500m, memory: 768Mi }
            # Covers the default `caller_limits.lease_memory_mib`, also while a snapshot arrives.
            limits: { memory: 1536Mi }
          # A daemon that waits for Redis or a quorum is live. Restarting it would not help.
          startupProbe:
            httpGet: { path: /healthz, port: admin }
            periodSeconds: 2
            failureThreshold: 30
          livenessProbe:
            httpGet: { path: /healthz, port: admin }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          volumeMounts:
            - { name: config, mountPath: /etc/quorate, readOnly: true }
            - { name: secrets, mountPath: /run/quorate, readOnly: true }
            - { name: data, mountPath: /var/lib/quorate }
      volumes:
        - name: config
          configMap: { name: quorate }
        - name: secrets
          secret: { secretName: quorate, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 2Gi } }
---
# For callers in this cluster: the member and the replicas.
apiVersion: v1
kind: Service
metadata:
  name: quorate
  labels: { app.kubernetes.io/name: quorate }
spec:
  selector: { app.kubernetes.io/name: quorate, quorate-serves: callers }
  ports:
    - { name: http, port: 8080, targetPort: http }
    - { name: grpc, port: 8081, targetPort: grpc, appProtocol: kubernetes.io/h2c }
---
# For Envoy (`STRICT_DNS`). One address for each daemon lets it balance requests instead of connections.
apiVersion: v1
kind: Service
metadata:
  name: quorate-headless
  labels: { app.kubernetes.io/name: quorate }
spec:
  clusterIP: None
  selector: { app.kubernetes.io/name: quorate, quorate-serves: callers }
  ports:
    - { name: grpc, port: 8081, targetPort: grpc, appProtocol: kubernetes.io/h2c }
---
# For the other regions. TLS passes through to the daemon, which requires a client certificate.
apiVersion: v1
kind: Service
metadata:
  name: quorate-peer
  labels: { app.kubernetes.io/name: quorate }
spec:
  type: LoadBalancer
  selector: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: daemon }
  # A daemon needs its peers to become ready.
  publishNotReadyAddresses: true
  ports:
    - { name: peer, port: 8082, targetPort: peer }
---
# For operators and Prometheus, even while the daemon is not ready.
apiVersion: v1
kind: Service
metadata:
  name: quorate-admin
  labels: { app.kubernetes.io/name: quorate }
spec:
  clusterIP: None
  selector: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: daemon }
  publishNotReadyAddresses: true
  ports:
    - { name: admin, port: 8083, targetPort: admin }
