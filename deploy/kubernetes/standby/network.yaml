apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: standby-redis
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: redis }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: quorate, app.kubernetes.io/component: standby }
      ports: [{ port: 6379 }]
---
# Member and standby are peers, and some network plugins match no pod by an `ipBlock`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: standby-peer
spec:
  podSelector: &peers
    matchLabels: { app.kubernetes.io/name: quorate }
    matchExpressions: [{ key: app.kubernetes.io/component, operator: In, values: [daemon, standby] }]
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [{ podSelector: *peers }]
      ports: [{ port: 8082 }]
  egress:
    - to: [{ podSelector: *peers }]
      ports: [{ port: 8082 }]
