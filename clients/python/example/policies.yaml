# Three plans: `limit` is the free one, and `plans` has the other two. The customer is the organisation.
# Money is in millionths of a dollar.
x-sold: &sold
  domain: llm
  match: [{ key: customer }]
  customer_key: customer
# Goes on serving while Redis is away or a region is cut off, and counts afterwards.
x-served: &served
  mode: approximate
  on_fault: serve

policies:
  # All keys of an organisation share its $0.25, $25 or $1,000 a month. What the month lacks comes from `credit`.
  - name: month
    <<: [*sold, *served]
    cost: usd_micros
    limit: { quota: 250000, per: month }
    plans: { pro: { quota: 25000000 }, scale: { quota: 1000000000 } }
    then: credit
    usage: { keep: 40d }

  # Prepaid money, which never expires. `strict` never spends more than was bought.
  - name: credit
    <<: *sold
    cost: usd_micros
    limit: { quota: 0, per: never }
    mode: strict
    usage: { keep: 40d }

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
    <<: *sold
    match: [{ key: customer }, { key: model }]
    cost: usd_micros
    unlimited: true
    usage: { per: day, keep: 40d }

  # The usage page calls the admin API, so it has a limit too.
  - name: usage-page
    <<: [*sold, *served]
    domain: usage-page
    limit: { rate: 5/s, burst: 20 }
