# Stateless daemons that serve callers from the region's Redis, beside the member in quorate.yaml.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: quorate-replica
  labels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: replica }
spec:
  # No `replicas`: every apply would override the autoscaler.
  minReadySeconds: 5
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 25% }
  selector:
    matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: replica }
  template:
    metadata:
      labels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: replica, quorate-serves: callers }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8083"
    spec:
      serviceAccountName: quorate
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      # Preferences, so that the other zones can take a lost zone's replicas.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: replica }
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: replica }
      # Covers `drain_wait`, 10 s for requests in flight, and the exit.
      terminationGracePeriodSeconds: 30
      containers:
        - name: quorate
          image: quorate
          imagePullPolicy: IfNotPresent
          args: [serve]
          env:
            - { name: QUORATE_CONFIG, value: /etc/quorate/region.yaml }
            - { name: QUORATE_ROLE, value: replica }
            # The overlay sets this label to the region's name.
            - name: QUORATE_REGION
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['app.kubernetes.io/instance']" } }
            # Each worker connects to Redis. The default is one for each core of the node.
            - { name: QUORATE_WORKERS, value: "2" }
            # Must fit the memory limit: see docs/operating/deploy.md.
            - { name: QUORATE_CALLER_LIMITS__LEASE_MEMORY_MIB, value: "192" }
          ports:
            - { name: http, containerPort: 8080 }
            - { name: grpc, containerPort: 8081 }
            - { name: admin, containerPort: 8083 }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            # No CPU limit: a throttled daemon answers after Envoy has timed out.
            requests: { cpu: 500m, memory: 128Mi }
            limits: { memory: 512Mi }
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
      volumes:
        - name: config
          configMap: { name: quorate }
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: quorate-replica
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: quorate-replica }
  minReplicas: 3
  # All replicas share one Redis. Check its CPU before you raise this.
  maxReplicas: 12
  metrics:
    - type: Resource
      resource: { name: cpu, target: { type: Utilization, averageUtilization: 70 } }
  behavior:
    scaleDown:
      policies: [{ type: Pods, value: 1, periodSeconds: 60 }]
