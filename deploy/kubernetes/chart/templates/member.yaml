{{- range (include "quorate.nodes" . | fromYaml).all }}
{{- include "quorate.checkVolume" (dict "root" $ "name" .name) }}
{{- $pod := include "quorate.pod" (dict "root" $ "node" .) | fromYaml }}
{{- /* A standby cannot help if it or Redis dies with the member. */}}
{{- $member := dict "matchLabels" (include "quorate.selector" "daemon" | fromYaml) }}
{{- $redis := dict "matchLabels" (include "quorate.selector" "redis" | fromYaml) }}
{{- $isStandby := eq .component "standby" }}
{{- $term := dict "topologyKey" (ternary "topology.kubernetes.io/zone" "kubernetes.io/hostname" $isStandby) "labelSelector" (ternary $member $redis $isStandby) }}
{{- $apart := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $term)) }}
{{- if $isStandby }}
{{- $_ := set $apart "requiredDuringSchedulingIgnoredDuringExecution" (list (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $member)) }}
{{- end }}
{{- if $.Values.standby.url }}{{ $_ := set $pod.spec "affinity" (dict "podAntiAffinity" $apart) }}{{ end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .name }}
  labels: {{- include "quorate.selector" .component | nindent 4 }}
spec:
  serviceName: {{ .name }}-admin
  replicas: 1
  # The default, OrderedReady, never replaces a pod that is not ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "quorate.selector" .component | nindent 6 }}
  template: {{- toYaml $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: { app.kubernetes.io/instance: {{ $.Values.region | quote }} }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.member.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: { requests: { storage: {{ $.Values.member.storage | quote }} } }
---
# For operators, even while the daemon is not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}-admin
  labels: { app.kubernetes.io/name: quorate }
spec:
  clusterIP: None
  selector: {{- include "quorate.selector" .component | nindent 4 }}
  publishNotReadyAddresses: true
  ports: [{ name: admin, port: 8083, targetPort: admin }]
{{- if .url }}
{{- $url := urlParse .url }}
---
# For the other regions. TLS passes through to the daemon, which requires a client certificate.
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}-peer
  labels: { app.kubernetes.io/name: quorate }
  {{- /* external-dns reads one of two spellings, by its version. A name of your own goes into both. */}}
  {{- $own := $.Values.peerService.annotations }}
  {{- $old := "external-dns.alpha.kubernetes.io/hostname" }}
  {{- $new := "external-dns.kubernetes.io/hostname" }}
  {{- $host := coalesce (get $own $new) (get $own $old) $url.hostname }}
  annotations: {{ merge (dict) $own (dict $old $host $new $host) | toJson }}
spec:
  type: {{ $.Values.peerService.type }}
  selector: {{- include "quorate.selector" .component | nindent 4 }}
  # A daemon needs its peers to become ready.
  publishNotReadyAddresses: true
  ports: [{ name: peer, port: {{ splitList ":" $url.host | last }}, targetPort: peer }]
{{- end }}
{{- end }}
---
# A drain never evicts two of these together. The budget cannot see other regions, so drain one at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: { app.kubernetes.io/name: quorate }
    matchExpressions: [{ key: app.kubernetes.io/component, operator: In, values: [daemon, redis, standby] }]
