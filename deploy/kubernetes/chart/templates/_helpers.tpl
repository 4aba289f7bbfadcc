{{/* Names and selectors do not depend on the release's name: callers and `--take-ownership` rely on them. */}}

{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/component: {{ . }}
{{- end }}

{{/* Each of these five is empty if it is false. */}}
{{- define "quorate.hasPeers" }}{{ if or .Values.cluster.regions .Values.standby.url }}true{{ end }}{{ end }}
{{- define "quorate.serves" }}{{ if not (has .Values.region .Values.cluster.witnesses) }}true{{ end }}{{ end }}
{{- define "quorate.hasReplicas" }}{{ if and (include "quorate.serves" .) .Values.replicas.min (not .Values.maintenance) }}true{{ end }}{{ end }}
{{- define "quorate.readsNeedToken" }}{{ if eq (toString .Values.config.admin_reads_need_token | lower) "true" }}true{{ end }}{{ end }}
{{- define "quorate.hasRedis" }}
{{- if and (include "quorate.serves" .) (not .Values.redis.url) (not .Values.redis.urlSecret) }}true{{ end }}
{{- end }}

{{/* The port of each listener, which `config.listen` may change. */}}
{{- define "quorate.ports" }}
{{- range $name, $port := dict "http" 8080 "grpc" 8081 "peer" 8082 "admin" 8083 }}
{{ $name }}: {{ get ($.Values.config.listen | default dict) $name | toString | regexFind ":[0-9]+$" | trimPrefix ":" | default $port }}
{{- end }}
{{- end }}

{{/* A file that `config` names, as the daemon finds it. */}}
{{- define "quorate.path" }}{{ ternary . (print "/etc/quorate/" .) (isAbs .) }}{{ end }}

{{- define "quorate.image" }}
{{- printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
{{- end }}

{{/* The variables by which a command finds the admin listener at `host`, and trusts its certificate. */}}
{{- define "quorate.adminVariables" -}}
{{- $tls := .root.Values.config.admin_tls }}
{{- $port := (include "quorate.ports" .root | fromYaml).admin -}}
- { name: QUORATE_ADMIN, value: "{{ ternary "http" "https" (empty $tls) }}://{{ .host }}:{{ $port }}" }
{{- with $tls }}
- { name: QUORATE_CA, value: {{ include "quorate.path" .cert | quote }} }
{{- end }}
{{- end }}

{{/* The daemons that have a disk and peers. */}}
{{- define "quorate.nodes" -}}
all:
  - name: quorate
    component: daemon
    node: {{ .Values.region | quote }}
    url: {{ get .Values.cluster.regions .Values.region | quote }}
    keys: {{ toJson .Values.keys }}
  {{- if .Values.standby.url }}
  - name: quorate-standby
    component: standby
    node: {{ .Values.region }}-standby
    url: {{ .Values.standby.url | quote }}
    keys: {{ toJson .Values.standby.keys }}
  {{- end }}
{{- end }}

{{- define "quorate.regionFile" }}
{{- $v := .Values }}
{{- $hasPeers := include "quorate.hasPeers" . }}
{{- $listen := dict "peer" (ternary "0.0.0.0:8082" "127.0.0.1:8082" (eq $hasPeers "true")) "admin" "0.0.0.0:8083" }}
{{- /* The network policy says who may reach them. */}}
{{- if include "quorate.serves" . }}{{ $listen = merge $listen (dict "http" "0.0.0.0:8080" "grpc" "0.0.0.0:8081") }}{{ end }}
{{- $regions := $v.cluster.regions | default (dict $v.region "http://127.0.0.1:8082") }}
{{- $cluster := dict "name" $v.cluster.name "regions" $regions "witnesses" $v.cluster.witnesses }}
{{- $file := dict "region" $v.region "listen" $listen "cluster" $cluster "policies" "policies.yaml" }}
{{- $_ := set $file "data_dir" "/var/lib/quorate" }}
{{- $_ = set $file "telemetry" (dict "log" "json") }}
{{- if include "quorate.serves" . }}
  {{- $redis := ternary (dict "url_file" "/run/redis-url/url") (dict "url" ($v.redis.url | default "redis://quorate-redis:6379")) (ne $v.redis.urlSecret "") }}
  {{- if $v.redis.caSecret }}{{ $_ = set $redis "tls" (dict "ca" "/run/redis-ca/ca.crt") }}{{ end }}
  {{- $_ = set $file "store" (dict "redis" $redis) }}
  {{- $_ = set $file "caller_limits" (dict "buckets" (int $v.redis.buckets)) }}
  {{- if include "quorate.hasRedis" . }}
    {{- /* What the buckets leave of its memory. */}}
    {{- $_ = set $file "receipts" (dict "memory_mib" (max 80 (div (mul (int $v.redis.buckets) 80) 1000000))) }}
  {{- end }}
  {{- /* A stopping daemon fails its health checks, and serves until endpoints and Envoy have noticed. */}}
  {{- $_ = set $file "drain_wait" "10s" }}
{{- end }}
{{- if $hasPeers }}
  {{- $folder := ternary "/run/quorate" "/run/quorate-tls" (empty $v.keys.issuer) }}
  {{- $_ = set $file "peer_tls" (dict "cert" (print $folder "/tls.crt") "key" (print $folder "/tls.key") "ca" (print $folder "/ca.crt")) }}
{{- end }}
{{- $source := dict }}
{{- if eq $v.gateway.type "envoy-gateway" }}
  {{- $tls := dict "ca" "/certs/ca.crt" "cert" "/certs/tls.crt" "key" "/certs/tls.key" }}
  {{- $source = dict "xds" (dict "url" (printf "https://envoy-gateway.%s:18001" $v.gateway.namespace) "tls" $tls) }}
{{- else if eq $v.gateway.type "envoy-ai-gateway" }}
  {{- $source = dict "xds" (dict "url" "http://ai-gateway-controller.envoy-ai-gateway-system:18002" "node" "envoy-ai-gateway-ratelimit") }}
{{- else if eq $v.gateway.type "files" }}
  {{- $source = dict "envoy_ratelimit" "/data/ratelimit/config" }}
{{- end }}
{{- if and $source $v.gateway.defaults }}{{ $_ = set $source "defaults" "defaults.yaml" }}{{ end }}
{{- if and $source (include "quorate.serves" .) }}{{ $_ = set $file "policies" $source }}{{ end }}
{{- /* Sidecars read this file too, and lack the certificate. The chart's pods get `admin_tls` as variables. */}}
{{- toYaml (mergeOverwrite $file (omit $v.config "admin_tls")) }}
{{- end }}

{{/* A duration of the region file in seconds, rounded up. */}}
{{- define "quorate.seconds" }}
{{- $micros := dict "us" 1 "ms" 1000 "s" 1000000 "m" 60000000 }}
{{- $text := toString . }}
{{- div (add 999999 (mul (regexFind "^[0-9]+" $text | atoi) (get $micros (regexFind "[a-z]*$" $text)))) 1000000 }}
{{- end }}

{{- define "quorate.placement" -}}
automountServiceAccountToken: false
# A daemon could mistake service variables for settings.
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
priorityClassName: {{ .Values.priorityClassName | quote }}
{{- end }}

{{- define "quorate.podSecurity" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "quorate.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* A volume of a pod, from one `secret` (with `items`, only those), `configMap` or `claim`. */}}
{{- define "quorate.volume" -}}
- name: {{ .name }}
  {{- if .secret }}
  secret: { secretName: {{ quote .secret }}, defaultMode: 0440{{ with .items }}, items: {{ toJson . }}{{ end }} }
  {{- else if .claim }}
  persistentVolumeClaim: { claimName: {{ quote .claim }} }
  {{- else }}
  configMap: { name: {{ quote .configMap }} }
  {{- end }}
{{- end }}

{{/* The volumes that give another pod only these `files` of the member's Secrets. */}}
{{- define "quorate.sharedSecrets" }}
{{- $keys := .root.Values.keys }}
{{- $volumes := list }}
{{- $own := dict "name" "secrets" "path" "/run/quorate" "secret" ($keys.secret | default "quorate") }}
{{- range $volume := list $own (dict "name" "tls" "path" "/run/quorate-tls" "secret" "quorate-tls") }}
  {{- $items := list }}
  {{- range $.files }}
    {{- if eq (dir .) $volume.path }}{{ $items = append $items (dict "key" (base .) "path" (base .)) }}{{ end }}
  {{- end }}
  {{- if $items }}{{ $volumes = append $volumes (set $volume "items" (uniq $items)) }}{{ end }}
{{- end }}
{{- toJson $volumes }}
{{- end }}

{{/* The pod of any daemon. `node` is one of `quorate.nodes`, or has only the component `replica`. */}}
{{- define "quorate.pod" }}
{{- $root := .root }}
{{- $v := $root.Values }}
{{- $node := .node }}
{{- $isReplica := eq $node.component "replica" }}
{{- $isMember := eq $node.component "daemon" }}
{{- $serves := and (include "quorate.serves" $root) (ne $node.component "standby") }}
{{- $ports := include "quorate.ports" $root | fromYaml }}
{{- with $v.config.admin_tls }}
  {{- if not (and (kindIs "map" .) (eq (keys . | sortAlpha | join " ") "cert key")) }}
    {{- fail "`config.admin_tls` needs `cert` and `key`, such as { cert: /run/quorate/tls.crt, key: /run/quorate/tls.key }" }}
  {{- end }}
{{- end }}
{{- $scheme := ternary "HTTP" "HTTPS" (empty $v.config.admin_tls) }}
{{- $backup := $v.backup | default dict }}
{{- $hasToken := or (not $isReplica) (include "quorate.readsNeedToken" $root) }}
{{- $volumes := list (dict "name" "config" "path" "/etc/quorate" "configMap" "quorate") }}
{{- if not $isReplica }}
  {{- $volumes = append $volumes (dict "name" "secrets" "path" "/run/quorate" "secret" ($node.keys.secret | default $node.name)) }}
  {{- if and $v.keys.issuer $node.url }}
    {{- $volumes = append $volumes (dict "name" "tls" "path" "/run/quorate-tls" "secret" (print $node.name "-tls")) }}
  {{- end }}
{{- else }}
  {{- /* Of the member's Secret, a replica gets only the files that it reads. */}}
  {{- $files := regexFindAll `/run/quorate(-tls)?/[^"]+` (omit $v.config "peer_tls" "policies" | toJson) -1 }}
  {{- if $hasToken }}{{ $files = append $files "/run/quorate/admin-token" }}{{ end }}
  {{- $volumes = concat $volumes (include "quorate.sharedSecrets" (dict "root" $root "files" $files) | fromJsonArray) }}
{{- end }}
{{- if and $v.maintenance $isMember $backup.claim }}
  {{- $volumes = append $volumes (dict "name" "backups" "path" "/backups" "claim" $backup.claim) }}
{{- end }}
{{- with $v.redis.urlSecret }}{{ $volumes = append $volumes (dict "name" "redis-url" "path" "/run/redis-url" "secret" .) }}{{ end }}
{{- with $v.redis.caSecret }}{{ $volumes = append $volumes (dict "name" "redis-ca" "path" "/run/redis-ca" "secret" .) }}{{ end }}
{{- if and $isMember $serves (eq $v.gateway.type "envoy-gateway") }}
  {{- $volumes = append $volumes (dict "name" "gateway-certs" "path" "/certs" "secret" "envoy-rate-limit") }}
{{- else if and $isMember $serves (eq $v.gateway.type "files") }}
  {{- $volumes = append $volumes (dict "name" "gateway-limits" "path" "/data/ratelimit/config" "configMap" $v.gateway.configMap) }}
{{- end -}}
metadata:
  labels:
    {{- include "quorate.selector" $node.component | nindent 4 }}
    app.kubernetes.io/instance: {{ $v.region | quote }}
    quorate-exports: metrics
    {{- if and $serves (not $v.maintenance) }}
    quorate-serves: callers
    {{- end }}
  annotations:
    # A daemon rereads its certificates and tokens, but not this file.
    quorate/region-file: {{ include "quorate.regionFile" $root | sha256sum | quote }}
    {{- if and $isMember (not $v.applyPolicies) (not $v.gateway.type) }}
    # A member applies a changed policy file when it starts.
    quorate/policy-file: {{ toJson $v.policies | sha256sum | quote }}
    {{- end }}
    prometheus.io/scrape: "true"
    prometheus.io/port: {{ quote $ports.admin }}
    {{- if $v.config.admin_tls }}
    prometheus.io/scheme: https
    {{- end }}
spec:
  serviceAccountName: quorate
  {{- include "quorate.placement" $root | nindent 2 }}
  {{- include "quorate.podSecurity" . | nindent 2 }}
  {{- $wait := include "quorate.seconds" (dig "drain_wait" "10s" $v.config) }}
  {{- $within := include "quorate.seconds" (dig "drain_within" "10s" $v.config) }}
  # Covers `drain_wait`, 10 s for requests in flight, `drain_within` to return leases, and the exit.
  terminationGracePeriodSeconds: {{ max 40 (add $wait $within 20) }}
  containers:
    - name: quorate
      image: {{ include "quorate.image" $root }}
      imagePullPolicy: {{ $v.image.pullPolicy }}
      args: [{{ if $v.maintenance }}pause{{ else }}serve{{ end }}]
      env:
        - { name: QUORATE_CONFIG, value: /etc/quorate/region.yaml }
        {{- if not $isMember }}
        - { name: QUORATE_ROLE, value: {{ $node.component }} }
        {{- end }}
        {{- if $isReplica }}
        - { name: QUORATE_WORKERS, value: {{ int $v.replicas.workers | quote }} }
        - { name: QUORATE_CALLER_LIMITS__LEASE_MEMORY_MIB, value: {{ int $v.replicas.leaseMemoryMiB | quote }} }
        {{- end }}
        {{- if $hasToken }}
        - { name: QUORATE_ADMIN_TOKEN_FILE, value: /run/quorate/admin-token }
        # For commands under `kubectl exec`.
        - { name: QUORATE_TOKEN_FILE, value: /run/quorate/admin-token }
        {{- end }}
        {{- with $v.config.admin_tls }}
        - { name: QUORATE_ADMIN_TLS__CERT, value: {{ include "quorate.path" .cert | quote }} }
        - { name: QUORATE_ADMIN_TLS__KEY, value: {{ include "quorate.path" .key | quote }} }
        {{- end }}
        {{- if or $v.config.admin_tls (ne (int $ports.admin) 8083) }}
        {{- include "quorate.adminVariables" (dict "root" $root "host" "127.0.0.1") | nindent 8 }}
        {{- end }}
      ports:
        {{- if $serves }}
        - { name: http, containerPort: {{ $ports.http }} }
        - { name: grpc, containerPort: {{ $ports.grpc }} }
        {{- end }}
        {{- if not $isReplica }}
        - { name: peer, containerPort: {{ $ports.peer }} }
        {{- end }}
        - { name: admin, containerPort: {{ $ports.admin }} }
      {{- include "quorate.containerSecurity" . | nindent 6 }}
      resources: {{ toJson (ternary $v.replicas $v.member $isReplica).resources }}
      {{- if not $v.maintenance }}
      # A daemon that waits for Redis or a quorum is live. Restarting it would not help.
      startupProbe:
        httpGet: { path: /healthz, port: admin, scheme: {{ $scheme }} }
        periodSeconds: 2
        failureThreshold: 30
      livenessProbe:
        httpGet: { path: /healthz, port: admin, scheme: {{ $scheme }} }
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 3
      # All pods lose Redis or the quorum together. They stay in their Services, so that the policies decide.
      readinessProbe:
        httpGet: { path: {{ if $serves }}"/readyz?serving"{{ else }}/readyz{{ end }}, port: admin, scheme: {{ $scheme }} }
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 2
      {{- end }}
      volumeMounts:
        {{- range $volumes }}
        - { name: {{ .name }}, mountPath: {{ .path }}, readOnly: true }
        {{- end }}
        {{- if not $isReplica }}
        - { name: data, mountPath: /var/lib/quorate }
        {{- end }}
  volumes:
    {{- range $volumes }}
    {{- include "quorate.volume" . | nindent 4 }}
    {{- end }}
{{- end }}
