{{- if and .Values.applyPolicies .Values.gateway.type }}
{{- fail "`applyPolicies` and `gateway.type` are both set, but a gateway's limits replace `policies`; keep one" }}
{{- end }}
{{- if and .Values.maxAtStake (not .Values.applyPolicies) }}
{{- fail "`maxAtStake` is for the Job of `applyPolicies`; set that too" }}
{{- end }}
{{- if and (or .Values.applyPolicies .Release.IsUpgrade) (not .Values.gateway.type) (not .Values.maintenance) }}
{{- /*
A daemon does not start with an invalid policy file, so the check comes before anything has changed. Each Job gets
a new ConfigMap, because one that a pod has mounted lags. Argo CD runs them as PreSync and PostSync hooks.
*/}}
{{- $file := "/etc/quorate/policies.yaml" }}
{{- $reason := printf "values of the release %s/%s" .Release.Namespace .Release.Name }}
{{- $check := dict "name" "check" "hooks" "pre-upgrade" "args" (list "validate" $file) }}
{{- $apply := dict "name" "apply" "hooks" "post-upgrade,post-rollback" "callsMember" true }}
{{- $args := list "policies" "apply" $file "--by" "helm" "--reason" $reason }}
{{- with .Values.maxAtStake }}{{ $args = concat $args (ternary (list "--yes") (list "--max-at-stake" (int64 . | toString)) (eq (toString .) "any")) }}{{ end }}
{{- $_ := set $apply "args" $args }}
{{- range ternary (list $check $apply) (list $check) .Values.applyPolicies }}
{{- $name := print "quorate-" .name "-policies" }}
{{- $volume := dict "name" "policies" "path" "/etc/quorate" "configMap" $name }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: {{ .hooks }}
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  policies.yaml: |
    {{- toYaml (dict "policies" $.Values.policies) | nindent 4 }}
---
# A Job that has failed stays for `kubectl logs`.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.selector" "policies" | nindent 4 }}
  annotations:
    helm.sh/hook: {{ .hooks }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "quorate.job" (merge (dict "root" $ "component" "policies" "volume" $volume) .) | nindent 2 }}
{{- end }}
{{- end }}
