# Denies all traffic except what is listed here.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: nobody
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: quorate
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: quorate }
    matchExpressions: [{ key: app.kubernetes.io/component, operator: In, values: [daemon, replica] }]
  policyTypes: [Ingress, Egress]
  ingress:
    # Callers: pods of namespaces with this label.
    - from:
        - namespaceSelector: { matchLabels: { quorate-callers: allowed } }
      ports: [{ port: 8080 }, { port: 8081 }]
    # Prometheus.
    - from:
        - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } }
      ports: [{ port: 8083 }]
  egress:
    - to:
        - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: kube-system } }
          podSelector: { matchLabels: { k8s-app: kube-dns } }
      ports: [{ port: 53, protocol: UDP }, { port: 53, protocol: TCP }]
    - to:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: redis }
      ports: [{ port: 6379 }]
    # Traces (`telemetry.otlp`).
    - to:
        - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } }
      ports: [{ port: 4317 }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: redis
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: redis }
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: daemon }
        - podSelector:
            matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: replica }
      ports: [{ port: 6379 }]
---
# Only the member talks to other regions.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: quorate-peer
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: quorate }
    matchExpressions: [{ key: app.kubernetes.io/component, operator: In, values: [daemon] }]
  policyTypes: [Ingress, Egress]
  ingress:
    # Other regions, authenticated by mutual TLS. Restrict this to their addresses if you know them.
    - from:
        - ipBlock: { cidr: 0.0.0.0/0 }
        - ipBlock: { cidr: "::/0" }
      ports: [{ port: 8082 }]
  egress:
    - to:
        - ipBlock: { cidr: 0.0.0.0/0 }
        - ipBlock: { cidr: "::/0" }
      ports: [{ port: 8082 }]
