# Three plans: `limit` is the free one, and `plans` has the other two. The customer is the organisation.
x-sold: &sold
  domain: llm
  match: [{ key: customer }]
  customer_key: customer
# Money is in millionths of a dollar.
x-billed: &billed
  cost: usd_micros
  usage: { keep: 40d }
  unit: { symbol: $, per: 1000000 }
# Goes on serving while Redis is away or a region is cut off, and counts afterwards.
x-served: &served { mode: approximate, on_fault: serve }

policies:
  # All keys of an organisation share its two caps. What either of them lacks comes from `credit`.
  - name: five-hours
    <<: [*sold, *billed, *served]
    limit: { quota: 250000, per: 5h }
    plans: { pro: { quota: 2500000 }, scale: { quota: 100000000 } }
    then: credit

  - name: month
    <<: [*sold, *billed, *served]
    limit: { quota: 1000000, per: month }
    plans: { pro: { quota: 25000000 }, scale: { quota: 1000000000 } }
    then: credit

  # Bought credit, promotions and rollovers. `strict` never spends more than was added.
  - name: credit
    <<: [*sold, *billed]
    limit: { quota: 0, per: never }
    mode: strict

  - name: streams
    <<: [*sold, *served]
    limit: { concurrent: 2, ttl: 60s }
    plans: { pro: { concurrent: 20 }, scale: { concurrent: 200 } }

  # Each key has its own rate, so that a runaway script leaves the organisation's other keys working.
  - name: requests
    <<: [*sold, *served]
    match: [{ key: customer }, { key: key }]
    limit: { rate: 60/m }
    plans: { pro: { rate: 20/s, burst: 100 }, scale: { rate: 200/s, burst: 1000 } }

  # A meter, for the usage page. It never denies.
  - name: by-model
    <<: [*sold, *billed]
    match: [{ key: customer }, { key: model }]
    unlimited: true
    usage: { per: day, keep: 40d }

  # The usage page calls the admin API, so it has a limit too.
  - name: usage-page
    <<: [*sold, *served]
    domain: usage-page
    limit: { rate: 5/s, burst: 20 }
