{{- $v := .Values }}
{{- if and (include "quorate.hasPeers" .) (not (hasKey $v.cluster.regions $v.region)) }}
{{- fail (printf "`cluster.regions` has no peer URL for the region `%s`; add one, or set `region`" $v.region) }}
{{- end }}
{{- if and $v.redis.url $v.redis.urlSecret }}
{{- fail "`redis.url` and `redis.urlSecret` are both set; keep one" }}
{{- end }}
{{- if regexMatch "@|[Pp]assword=" $v.redis.url }}
{{- fail "`redis.url` has a password, which would be in a ConfigMap; put the URL into a Secret, and name that in `redis.urlSecret`" }}
{{- end }}
{{- if gt (int $v.replicas.min) (int $v.replicas.max) }}
{{- fail "`replicas.min` is above `replicas.max`; raise that" }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: quorate
data:
  region.yaml: |
    {{- include "quorate.regionFile" . | nindent 4 }}
  policies.yaml: |
    {{- toYaml (dict "policies" (ternary $v.policies list (empty $v.gateway.type))) | nindent 4 }}
  {{- with $v.gateway.defaults }}
  defaults.yaml: |
    {{- toYaml (dict "defaults" .) | nindent 4 }}
  {{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: quorate
automountServiceAccountToken: false
