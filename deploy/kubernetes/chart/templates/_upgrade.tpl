{{/* What an upgrade must know of the installed release. Without a cluster, `lookup` finds nothing. */}}

{{/*
The Deployment's present size, if the installed manifest states one. To drop that field would leave one pod until
the autoscaler acts. A server-side apply can drop it once the autoscaler has changed it.
*/}}
{{- define "quorate.statedReplicas" }}
{{- with lookup "apps/v1" "Deployment" .Release.Namespace "quorate-replica" }}
  {{- $isStated := or (not (include "quorate.hasAutoscaler" $)) (dig "annotations" "quorate/states-replicas" "" .metadata) }}
  {{- range .metadata.managedFields }}
    {{- if and (eq .operation "Apply") (hasPrefix "helm" .manager) }}
      {{- $isStated = hasKey (dig "fieldsV1" "f:spec" dict .) "f:replicas" }}
    {{- end }}
  {{- end }}
  {{- if $isStated }}{{ max 1 .spec.replicas }}{{ end }}
{{- end }}
{{- end }}

{{- define "quorate.hasAutoscaler" }}
{{- with lookup "autoscaling/v2" "HorizontalPodAutoscaler" .Release.Namespace "quorate-replica" }}
  {{- if eq (dig "annotations" "meta.helm.sh/release-name" "" .metadata) $.Release.Name }}true{{ end }}
{{- end }}
{{- end }}

{{/* A quantity in whole MiB. The API server respells quantities. */}}
{{- define "quorate.mebibytes" }}
{{- $units := dict "m" 1e-3 "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- divf (mulf (regexFind "^[0-9.]+" .) (get $units (regexFind "[A-Za-z]*$" .))) 1048576 | int64 }}
{{- end }}

{{/* Kubernetes refuses another volume for a StatefulSet, but only when half of the upgrade is applied. */}}
{{- define "quorate.checkVolume" }}
{{- $name := .name }}
{{- $wanted := .root.Values.member }}
{{- $kubectl := print "kubectl -n " .root.Release.Namespace }}
{{- range dig "spec" "volumeClaimTemplates" list (lookup "apps/v1" "StatefulSet" .root.Release.Namespace $name) }}
  {{- $size := .spec.resources.requests.storage }}
  {{- $growth := sub (include "quorate.mebibytes" $wanted.storage) (include "quorate.mebibytes" $size) }}
  {{- $class := .spec.storageClassName | default "" }}
  {{- if ne $class $wanted.storageClass }}
    {{- fail (printf "a volume cannot change its class; keep `member.storageClass: %q`" $class) }}
  {{- else if lt $growth 0 }}
    {{- fail (printf "a volume cannot shrink; keep `member.storage: %s`" $size) }}
  {{- else if gt $growth 0 }}
    {{- $patch := printf `%s patch pvc data-%s-0 -p '{"spec":{"resources":{"requests":{"storage":"%s"}}}}'` $kubectl $name $wanted.storage }}
    {{- $orphan := printf "%s delete statefulset %s --cascade=orphan" $kubectl $name }}
    {{- fail (printf "`member.storage` was %s. Run these, which keep the pod and its data, and upgrade again:\n  %s\n  %s" $size $patch $orphan) }}
  {{- end }}
{{- end }}
{{- end }}
