policies: policies.yaml
role: standby
# expect: 1:1: `cluster` is missing; add `cluster.regions` with the URL at which a standby reaches its member
