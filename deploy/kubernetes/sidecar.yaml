# An example of a replica beside each Envoy, for the namespace of a region. See README.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: gateway
spec:
  replicas: 2
  selector:
    matchLabels: { app.kubernetes.io/name: gateway }
  template:
    metadata:
      labels: { app.kubernetes.io/name: gateway }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        - name: quorate
          # Set your image.
          image: quorate:0.8.0
          imagePullPolicy: IfNotPresent
          args: [serve]
          env:
            - { name: QUORATE_CONFIG, value: /etc/quorate/region.yaml }
            - { name: QUORATE_ROLE, value: replica }
            - { name: QUORATE_WORKERS, value: "1" }
            # Must fit the memory limit: see docs/operating/deploy.md.
            - { name: QUORATE_CALLER_LIMITS__LEASE_MEMORY_MIB, value: "64" }
            - { name: QUORATE_LISTEN__GRPC, value: "unix:/run/sockets/grpc" }
            - { name: QUORATE_LISTEN__HTTP, value: "unix:/run/sockets/http" }
            # Its only caller has stopped by then.
            - { name: QUORATE_DRAIN_WAIT, value: 0s }
            # The chart makes this Secret if `admin_reads_need_token` is set.
            - name: QUORATE_ADMIN_TOKEN
              valueFrom:
                secretKeyRef: { name: quorate-sidecar, key: admin-token, optional: true }
          # A sidecar container starts before Envoy and stops after it.
          restartPolicy: Always
          ports:
            - { name: admin, containerPort: 8083 }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests: { cpu: 100m, memory: 64Mi }
            limits: { memory: 256Mi }
          # A new gateway waits for its policies. Plain /readyz would take every gateway out of service with Redis.
          readinessProbe:
            httpGet: { path: "/readyz?serving", port: admin }
            periodSeconds: 2
            timeoutSeconds: 2
          startupProbe:
            httpGet: { path: /healthz, port: admin }
            periodSeconds: 1
            failureThreshold: 30
          livenessProbe:
            httpGet: { path: /healthz, port: admin }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          volumeMounts:
            - { name: config, mountPath: /etc/quorate, readOnly: true }
            - { name: sockets, mountPath: /run/sockets }
      containers:
        - name: envoy
          image: envoyproxy/envoy:v1.40.0
          command: [envoy, -c, /etc/envoy/envoy.yaml, --disable-hot-restart]
          # An admin listener for `preStop`, which only this pod reaches.
          args: [--config-yaml, "admin: { address: { socket_address: { address: 127.0.0.1, port_value: 9901 } } }"]
          ports:
            - { name: public, containerPort: 10000 }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          readinessProbe:
            tcpSocket: { port: public }
          lifecycle:
            # Requests keep arriving until the endpoint's removal has propagated, and on kept connections for ever.
            # A failing Envoy closes those after an answer. Its image has no curl.
            preStop:
              exec:
                command:
                  - bash
                  - -c
                  - |
                    exec 3<>/dev/tcp/127.0.0.1/9901
                    printf 'POST /healthcheck/fail HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n' >&3
                    sleep 10
          volumeMounts:
            - { name: envoy, mountPath: /etc/envoy, readOnly: true }
            - { name: sockets, mountPath: /run/sockets }
      volumes:
        - name: config
          configMap: { name: quorate }
        - name: envoy
          configMap: { name: gateway }
        - name: sockets
          emptyDir: { medium: Memory }
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gateway
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: gateway }
  policyTypes: [Ingress, Egress]
  ingress:
    - ports: [{ port: 10000 }]
  egress:
    # Redis, DNS and your services. Narrow it to those.
    - to: [{ namespaceSelector: {} }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: redis-from-gateway
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: redis }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: gateway }
      ports: [{ port: 6379 }]
