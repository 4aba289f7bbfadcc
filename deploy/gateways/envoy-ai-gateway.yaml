# The service that Envoy AI Gateway's quotas need and that its chart does not install, and a first quota.
# The controller expects this name and namespace.
apiVersion: apps/v1
kind: Deployment
metadata: { name: envoy-ai-gateway-ratelimit, namespace: envoy-gateway-system }
spec:
  replicas: 2
  selector:
    matchLabels: { app: envoy-ai-gateway-ratelimit }
  template:
    metadata:
      labels: { app: envoy-ai-gateway-ratelimit }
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
            - { name: CONFIG_TYPE, value: GRPC_XDS_SOTW }
            - { name: CONFIG_GRPC_XDS_SERVER_URL, value: "ai-gateway-controller.envoy-ai-gateway-system:18002" }
            - { name: CONFIG_GRPC_XDS_NODE_ID, value: envoy-ai-gateway-ratelimit }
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
---
apiVersion: v1
kind: Service
metadata: { name: envoy-ai-gateway-ratelimit, namespace: envoy-gateway-system }
spec:
  selector: { app: envoy-ai-gateway-ratelimit }
  ports: [{ name: grpc, port: 8081 }]
---
apiVersion: aigateway.envoyproxy.io/v1alpha1
kind: QuotaPolicy
metadata: { name: tokens, namespace: default }
spec:
  targetRefs: [{ group: aigateway.envoyproxy.io, kind: AIServiceBackend, name: llm }]
  perModelQuotas:
    - modelName: small
      quota:
        defaultBucket: { limit: 100000, duration: 1d }
