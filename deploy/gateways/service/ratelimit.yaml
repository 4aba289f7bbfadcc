apiVersion: v1
kind: Namespace
metadata: { name: ratelimit }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: ratelimit, namespace: ratelimit }
spec:
  replicas: 2
  selector:
    matchLabels: { app: ratelimit }
  template:
    metadata:
      labels: { app: ratelimit }
    spec:
      automountServiceAccountToken: false
      containers:
        - name: ratelimit
          # Set your image and your Redis.
          image: registry.example/quorate:latest
          command: [/bin/ratelimit]
          env:
            - { name: REDIS_URL, value: "redis.redis-system:6379" }
            - { name: REDIS_SOCKET_TYPE, value: tcp }
            - { name: RUNTIME_ROOT, value: /data }
            - { name: RUNTIME_SUBDIRECTORY, value: ratelimit }
          # It fails while the pod starts or drains, and not when Redis stops.
          readinessProbe:
            httpGet: { path: /healthcheck, port: 8080 }
          resources:
            requests: { cpu: 100m, memory: 128Mi }
          securityContext:
            runAsNonRoot: true
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts: [{ name: limits, mountPath: /data/ratelimit/config, readOnly: true }]
      volumes: [{ name: limits, configMap: { name: ratelimit-config } }]
---
apiVersion: v1
kind: Service
metadata: { name: ratelimit, namespace: ratelimit }
spec:
  selector: { app: ratelimit }
  ports: [{ name: grpc, port: 8081, appProtocol: grpc }]
