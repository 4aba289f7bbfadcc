{{- $v := .Values }}
{{- if and (include "quorate.hasPeers" .) (not (hasKey $v.cluster.regions $v.region)) }}
{{- fail (printf "`cluster.regions` has no peer URL for the region `%s`; add `-f KEYS/REGION/values.yaml`, which sets `region`, or add the URL" $v.region) }}
{{- end }}
{{- if and (or $v.keys.cert $v.keys.issuer) (not $v.cluster.regions) }}
{{- fail "`keys` has a certificate for peers, but `cluster.regions` is empty; add the values that name the regions" }}
{{- end }}
{{- $urls := list }}
{{- range $name, $url := merge (dict (print $v.region "-standby") $v.standby.url) $v.cluster.regions }}
{{- if and (hasKey $v.cluster.regions $name | or $url) (not (regexMatch "^https://[^/]+:[0-9]+$" $url)) }}
{{- fail (printf "the peer URL of `%s` is `%s`; write https://HOST:PORT" $name $url) }}
{{- else if has $url $urls }}
{{- fail (printf "the peer URL of `%s` is also another's; give each its own" $name) }}
{{- end }}
{{- $urls = append $urls $url }}
{{- end }}
{{- range $v.cluster.witnesses }}
{{- if not (hasKey $v.cluster.regions .) }}
{{- fail (printf "`cluster.witnesses` names `%s`; add it to `cluster.regions`" .) }}
{{- end }}
{{- end }}
{{- if regexMatch ":[^/]*$" $v.image.repository }}
{{- fail "`image.repository` has a tag; move it to `image.tag`" }}
{{- end }}
{{- if and $v.redis.url (not (contains "://" $v.redis.url)) }}
{{- fail "`redis.url` has no scheme; write redis://HOST:PORT" }}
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
