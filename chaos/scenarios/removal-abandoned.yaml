title: A region is left half removed
about: The operator and the leader vanish after the first step of `region remove`. The next leader finishes it.
length: 30s
topology:
  regions: [ap-south, eu-west, us-east]
  rtt: 40ms
policies:
  - { name: tenant-requests, domain: api, match: [ { key: tenant } ], limit: { rate: 60/s, burst: 60 }, mode: strict, reserve: 40% }
load:
  - { policy: tenant-requests, bucket: { tenant: "42" }, rate: 30 }
timeline:
  - { at: 2s, abandoned_removal: follower }
expect:
  must: [strict-bound, conservation, reserve-available, answered, quiet-logs]
  # The others refuse a removed region until its daemon stops, and both sides log that.
  errors: ['refusal="removed"']
