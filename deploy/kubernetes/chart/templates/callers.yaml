{{- if include "quorate.serves" . }}
# The member and the replicas.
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
  ports: [{ name: grpc, port: 8081, targetPort: grpc, appProtocol: kubernetes.io/h2c }]
{{- end }}
