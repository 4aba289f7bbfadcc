policies: policies.yaml
peer_tls: { cert: a, key: b, ca: c }
# expect: 1:1: `cluster` is missing; add `cluster.regions`; or remove `peer_tls`, which one region does not need
