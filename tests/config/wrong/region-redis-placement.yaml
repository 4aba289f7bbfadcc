store:
  redis:
    url: redis://redis.example
    placement: customer
policies: policies.yaml
# expect: 4:16: `store.redis.placement` is there, and `store.redis.url` names no Redis Cluster; remove it: one server has nothing to place
