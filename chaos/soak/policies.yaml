# The policies of `quorate-chaos soak`, unless `--policies` names others.
policies:
  # A plan that is billed, and served through any fault.
  - name: plan-month
    domain: api
    match: [{ key: customer }]
    customer_key: customer
    limit: { quota: 1000000, per: month }
    plans: { pro: { quota: 50000000 } }
    usage: { keep: 40d }
    mode: approximate
    max_overshoot: 1%
    on_fault: serve
  - name: plan-rate
    domain: api
    match: [{ key: customer }]
    customer_key: customer
    limit: { rate: 60/m }
    plans: { pro: { rate: 3/s, burst: 20 } }
    mode: approximate
    max_overshoot: 10%
    on_fault: serve

  # Users log in during a partition, but not without Redis.
  - name: logins
    domain: auth
    match: [{ key: account }]
    limit: { quota: 5, per: 15m, algorithm: sliding_log }
    mode: approximate
    max_overshoot: 1%
    on_partition: local
    on_store_failure: deny

  # A limit that holds whatever fails.
  - name: backend
    domain: backend
    match: [{ key: service }]
    limit: { rate: 10/s, burst: 20 }
    mode: strict
    on_partition: keep
