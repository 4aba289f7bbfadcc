{{- $v := .Values.monitoring }}
# Every daemon, ready or not.
apiVersion: v1
kind: Service
metadata:
  name: quorate-metrics
  labels: { app.kubernetes.io/name: quorate, quorate-exports: metrics }
spec:
  clusterIP: None
  selector: { app.kubernetes.io/name: quorate, quorate-exports: metrics }
  publishNotReadyAddresses: true
  ports: [{ name: admin, port: 8083, targetPort: admin }]
{{- if $v.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: quorate
  labels: {{ toJson $v.labels }}
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: quorate, quorate-exports: metrics }
  endpoints:
    - port: admin
      interval: 15s
      # The alerts want one job for each cluster.
      relabelings: [{ action: replace, targetLabel: job, replacement: quorate-{{ .Values.cluster.name }} }]
{{- end }}
{{- if $v.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: quorate
  labels: {{ toJson $v.labels }}
spec: {{- .Files.Get "alerts.yaml" | required "the chart lacks its alerts.yaml; copy deploy/prometheus/alerts.yaml into it" | fromYaml | toYaml | nindent 2 }}
{{- end }}
