{{- range (include "quorate.nodes" . | fromYaml).all }}
{{- $issuer := and .url $.Values.keys.issuer }}
{{- if and .url (not (or $issuer .keys.secret (and .keys.ca .keys.cert .keys.key))) }}
{{- fail (printf "%s has no certificate; run deploy/certificates.sh and add `-f KEYS/%s/values.yaml`, or name a Secret or an issuer" .node .node) }}
{{- end }}
{{- if not .keys.secret }}
{{- $former := dig "data" "admin-token" "" (lookup "v1" "Secret" $.Release.Namespace .name) | b64dec }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .name }}
data:
  {{- /* Prometheus cannot send a token that ends in a newline. */}}
  admin-token: {{ .keys.adminToken | default $former | default (randAlphaNum 48) | trim | b64enc }}
  {{- if .keys.cert }}
  ca.crt: {{ b64enc .keys.ca }}
  tls.crt: {{ b64enc .keys.cert }}
  tls.key: {{ b64enc .keys.key }}
  {{- end }}
{{- end }}
{{- if $issuer }}
{{- $host := (urlParse .url).hostname }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .name }}
spec:
  secretName: {{ .name }}-tls
  issuerRef: {{ toJson $issuer }}
  commonName: {{ .node | quote }}
  {{ ternary "ipAddresses" "dnsNames" (regexMatch "^[0-9.]+$|:" $host) }}: [{{ quote $host }}]
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA }
{{- end }}
{{- end }}
{{- if and (include "quorate.readsNeedToken" .) (include "quorate.serves" .) }}
{{- $derived := and .Values.keys.adminToken (print "sidecar " (trim .Values.keys.adminToken) | sha256sum) }}
{{- $former := dig "data" "admin-token" "" (lookup "v1" "Secret" .Release.Namespace "quorate-sidecar") | b64dec }}
---
# For sidecar.yaml. A gateway's pod faces the public, so its token is good for sidecars only.
apiVersion: v1
kind: Secret
metadata:
  name: quorate-sidecar
data:
  admin-token: {{ $derived | default $former | default (randAlphaNum 48) | b64enc }}
{{- end }}
