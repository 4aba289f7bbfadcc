# The policies of `quorate-chaos soak` with one region or with `--pairs`, unless `--policies` names others.
x-sold: &sold
  domain: api
  match: [{ key: customer }]
  customer_key: customer

policies:
  # A plan that is billed, and served through any fault.
  - <<: *sold
    name: plan-month
    cost: tokens
    limit: { quota: 1000000, per: month }
    plans: { pro: { quota: 50000000 } }
    then: credit
    usage: { keep: 40d }
    mode: approximate
    on_fault: serve
  - <<: *sold
    name: plan-rate
    limit: { rate: 3/s, burst: 6 }
    plans: { pro: { rate: 100/s, burst: 200 } }
    mode: approximate
    on_fault: serve

  # Prepaid credit, which data loss would withhold.
  - <<: *sold
    name: credit
    cost: tokens
    limit: { quota: 0, per: never }
    usage: { keep: 40d }
    mode: strict
