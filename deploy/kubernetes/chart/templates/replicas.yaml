{{- if include "quorate.hasReplicas" . }}
{{- $scales := lt (int .Values.replicas.min) (int .Values.replicas.max) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: quorate-replica
  labels: {{- include "quorate.selector" "replica" | nindent 4 }}
spec:
  {{- if not $scales }}
  replicas: {{ int .Values.replicas.min }}
  {{- end }}
  minReadySeconds: 5
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 25% }
  selector:
    matchLabels: {{- include "quorate.selector" "replica" | nindent 6 }}
  template:
    {{- include "quorate.pod" (dict "root" . "node" (dict "component" "replica")) | nindent 4 }}
      # Preferences, so that the other zones can take a lost zone's replicas.
      topologySpreadConstraints:
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {{- include "quorate.selector" "replica" | nindent 14 }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate-replica
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "quorate.selector" "replica" | nindent 6 }}
{{- if $scales }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: quorate-replica
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: quorate-replica }
  minReplicas: {{ int .Values.replicas.min }}
  maxReplicas: {{ int .Values.replicas.max }}
  metrics:
    - type: Resource
      resource: { name: cpu, target: { type: Utilization, averageUtilization: 70 } }
  behavior:
    scaleDown:
      policies: [{ type: Pods, value: 1, periodSeconds: 60 }]
{{- end }}
{{- end }}
