# One release is one region, and needs a namespace of its own. Without any value it is a cluster of one region.

region: local

cluster:
  name: prod
  # Every founding region and its peer URL, the same everywhere:
  #   us-east: https://quorate.us-east.example:8082
  regions: {}
  # Those of them that only vote. Their release has no Redis and no replicas.
  witnesses: []

image:
  repository: quorate
  # The default is the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# A change restarts the member, which applies it unless money is at stake or the policies were changed elsewhere.
policies:
  - name: tenant-requests
    domain: api
    match: [{ key: tenant }]
    limit: { rate: 1000/s, burst: 2000 }
    mode: strict
    # A region without a majority goes on with its leases, within the bound.
    on_partition: keep

# Every upgrade, rollback or sync then makes `policies` the cluster's without a restart, and undoes changes from
# elsewhere. Set it in one region.
applyPolicies: false
# How many tokens of customers such a change may void, give away or charge twice, or `any`. Give it for one upgrade, by --set.
maxAtStake: 0

# Further keys of the region file, which win over the chart's: see docs/reference/region-file.md.
config: {}

# The member's certificate, from one of three sources. Several regions need it.
keys:
  # deploy/certificates.sh writes these four. Without a token the chart makes one.
  ca: ""
  cert: ""
  key: ""
  adminToken: ""
  # A Secret of your own, with ca.crt, tls.crt, tls.key and admin-token (for Prometheus, without a newline).
  # `config` may name its other keys as /run/quorate/KEY.
  secret: ""
  # An issuer of cert-manager, such as { kind: ClusterIssuer, name: quorate }. All regions need one authority.
  issuer: {}

member:
  # To raise it later, see ../README.md.
  storage: 2Gi
  storageClass: ""
  # No CPU limit: a throttled daemon answers after Envoy has timed out. The memory limit covers the default
  # `caller_limits.lease_memory_mib`: see docs/operating/deploy.md. The standby gets the same.
  resources:
    requests: { cpu: 500m, memory: 768Mi }
    limits: { memory: 1536Mi }

# A CronJob that saves snapshots to a volume of yours.
backup:
  # Such as "0 3 * * *". Empty: there is none.
  schedule: ""
  # The name of a PersistentVolumeClaim. It is not the chart's, so that it outlasts the release.
  claim: ""
  # How many stay.
  keep: 7

# Stops the region's daemons for a restore. The member's pod stays, with its volume and with `backup.claim` at /backups.
maintenance: false

# How other regions reach the member and the standby.
peerService:
  type: LoadBalancer
  annotations: {}

# They scale by CPU, which needs metrics-server. All share one Redis: check its CPU before you raise `max`.
replicas:
  min: 3
  max: 12
  workers: 2
  leaseMemoryMiB: 192
  resources:
    requests: { cpu: 500m, memory: 128Mi }
    limits: { memory: 512Mi }

standby:
  # Its peer URL, such as https://standby.us-east.example:8082. Empty: there is none.
  url: ""
  # As above. With `keys.issuer` it needs none.
  keys: { ca: "", cert: "", key: "", adminToken: "", secret: "" }

redis:
  # A Redis of your own, or a Secret whose key `url` names it. Without either, the chart runs one.
  url: ""
  urlSecret: ""
  # A Secret whose ca.crt is that server's authority.
  caSecret: ""
  # The ports that the network policy opens towards it, beside those in `url`.
  ports: [6379, 26379]
  # The most buckets. The chart's Redis gets 384 MiB for each million, and a third more as its limit.
  # 80 MiB of that hold the ids of 3,100 requests a second.
  buckets: 1000000
  image: redis:7.2-bookworm

# Takes the policies from a gateway in place of `policies`: see docs/gateways.md.
gateway:
  # envoy-gateway, envoy-ai-gateway, or files for all others.
  type: ""
  # Where its rate limit pods run.
  namespace: envoy-gateway-system
  # For files: your copy of their ConfigMap.
  configMap: ratelimit-config
  # The modes of its limits, such as [{ mode: approximate, max_overshoot: 10% }]. Without any they are strict.
  defaults: []

networkPolicy:
  enabled: true
  # Who may call, and so change counts: this namespace, and those with the label. Where no network plugin enforces
  # that, any pod can, unless `config.caller_tokens_file` is set.
  callers:
    - podSelector: {}
    - namespaceSelector: { matchLabels: { quorate-callers: allowed } }
  # Mutual TLS authenticates other regions. Name their addresses if you know them.
  peers: [0.0.0.0/0, "::/0"]

monitoring:
  # Where Prometheus and a collector of traces run.
  namespace: monitoring
  # Both need the Prometheus Operator, and the labels by which it selects them.
  serviceMonitor: false
  alerts: false
  labels: {}
  # The ServiceMonitor's, for `config.admin_tls`.
  tlsConfig: {}

# For every pod.
nodeSelector: {}
tolerations: []
priorityClassName: ""
