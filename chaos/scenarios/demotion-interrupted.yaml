title: The leader dies during a change of voters
about: The operator and the leader vanish before a demotion has committed. The next leader resolves it.
length: 30s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: 40ms
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 }, mode: strict, reserve: 15% }
load:
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 30 }
timeline:
  - { at: 2s, interrupted_demotion: follower }
expect:
  must: [strict-bound, answered, recovery, quiet-logs]
  recovery: 12s
