# An example of each kind of policy. docs/reference/policies.md describes every key and its default.
# docs/failures.md says how to choose `on_fault`, or `on_partition` and `on_store_failure`.
# `quorate validate policies.yaml` checks the file and prints what each policy guarantees.
# `quorate test policies.test.yaml` runs its tests.

policies:
  # strict: all regions together never admit more than the limit, whatever fails.
  # A cut-off region keeps its lease, up to half of the pool.
  - name: tenant-requests
    domain: api                  # the namespace that requests name
    match: [{ key: tenant }]     # a bucket for each tenant
    limit: { rate: 10/s, burst: 100 }
    mode: strict

  # approximate: may exceed the limit by `max_overshoot`, so fewer requests wait for another region.
  - name: search
    domain: api
    # A bucket for each tenant's searches. With `shared: true`, all values of a key use one bucket.
    match:
      - { key: tenant }
      - { key: op, value: search }
    # only: { method: [GET, POST], path: { route: "/v1/{index}/search" } }  # which of those requests it counts
    # except: { ip: { network: 10.0.0.0/8 } }
    # prices: [{ for: { method: POST }, cost: 5 }]
    # replaces: [tenant-requests]  # that policy then leaves these requests out
    limit:
      rate: 500/s                # per s, m, h or d
      burst: 1000                # what a full bucket holds
    mode: approximate
    max_overshoot: 10%           # of the burst, for all regions together
    # What the regions keep out of the pool. No region can use another's reserve.
    reserve: { rate: 4%, burst: 10% }
    # Each region's share of the reserve.
    weights: { us-east: 2, eu-west: 1, ap-south: 1 }
    on_partition: local          # a cut-off region serves the whole limit
    # While Redis does not answer: deny, allow, allow_and_count or local.
    on_store_failure: allow_and_count

  # strict, with a prefix match and the optional keys.
  - name: payments
    domain: api
    match: [{ key: tenant }, { key: op, value: "pay*" }]
    limit: { rate: 60/m, burst: 30 }
    mode: strict
    reserve: 30%
    wait: 100ms                  # how long a request may wait for a lease
    on_store_failure: deny
    shadow: false                # true counts and reports, but never denies

  # split: each region has a fixed share of the limit and needs no coordination.
  - name: logins
    domain: auth
    match: [{ key: account }]
    limit: { rate: 20/m, burst: 15 }
    mode: split
    weights: { us-east: 1, eu-west: 1, ap-south: 1 }
    on_store_failure: deny

  # A hard cap per window, for all regions together. Up to twice the quota may pass around a window boundary.
  # A cut-off region soon denies, so copy `tokens-month` below for paying customers.
  - name: plan-month
    domain: billing
    match: [{ key: tenant }]
    limit:
      quota: 1000000
      # A calendar unit in UTC, or a length such as 15m.
      per: month
      algorithm: fixed_window
    mode: strict
    reserve: 5%                  # of the quota
    limit_override: regional     # global makes a limit that Envoy sends hold over all regions

  # A sliding quota: at most 5 in any 15 minutes, in all regions together.
  - name: password-resets
    domain: auth
    match: [{ key: account }, { key: op, value: reset }]
    limit:
      quota: 5
      per: 15m
      # sliding_log is more precise. sliding_window is cheaper for busy buckets.
      algorithm: sliding_log
    mode: strict
    on_partition: reserve        # a cut-off region has only its reserve, and the others get its lease

  # Usage that is known afterwards: check with an estimate and settle it with POST /v1/settle.
  # Or check with a cost of 0, then report the usage with POST /v1/report.
  - name: llm-tokens
    domain: llm
    match: [{ key: tenant }]
    cost: tokens                 # which of a request's `costs` it charges
    limit: { quota: 1000000, per: hour }
    mode: approximate
    on_fault: serve              # short for `local` and `allow_and_count`
    charge: always               # a cost that does not fit becomes debt

  # A quota that is sold in plans. `quorate customers` gives a customer a plan, or a limit of its own.
  - name: tokens-month
    domain: llm
    match: [{ key: customer }]
    customer_key: customer       # this value names a customer
    cost: tokens
    limit: { quota: 1000000, per: month }
    plans:
      pro: { quota: 50000000 }
    usage: { keep: 40d }         # for `quorate usage`, until 40 days after the window
    # unit: { symbol: $, per: 1000000 }  # if tokens are millionths of a dollar, people then read "$50.00"
    # explain: true              # a 429 names this limit, the cost and what is left
    # then: credit               # a policy with `per: never`, which pays once the quota is used up
    # Customers are served through a partition or a Redis outage, and their usage still counts.
    mode: approximate
    on_fault: serve

  # A concurrency limit: POST /v1/acquire, /v1/renew, /v1/release.
  - name: exports
    domain: api
    match: [{ key: tenant }, { key: op, value: export }]
    limit:
      concurrent: 3              # permits
      ttl: 60s                   # a permit expires unless it is renewed within this time
    # strict leases permits to the regions that need them. split gives each region a fixed share.
    # approximate is as exact as strict, and can have `on_fault: serve`.
    mode: strict
    reserve: 0%                  # of the permits

  # One limit that all customers share, such as a provider's.
  - name: provider
    domain: outbound
    match: [{ key: provider }]
    limit: { rate: 100/s, burst: 500 }
    mode: strict
    # These requests pass only if they leave 30% of the burst to the others.
    yield: [{ key: class, value: batch, leave: 30% }]
    fair_by: customer            # customers that want more than there is get equal parts
    pause_max: 5m                # POST /v1/pause can stop a bucket for up to this long

  # The policy of the README's application.
  - name: visitors
    domain: site
    match: [{ key: ip }]
    limit: { quota: 5, per: hour }
    mode: approximate
    on_fault: serve

  # A limit of 0 denies everything.
  - name: banned
    domain: api
    match: [{ key: tenant, value: banned }]
    limit: { rate: 0/s, burst: 0 }
    mode: split

  # Exempts matching requests from every policy of the domain. Match only what clients cannot forge.
  - name: preflights
    domain: api
    match: [{ key: method, value: OPTIONS }]
    exempt: true

  # Matches the addresses of an IPv4 or IPv6 network.
  - name: office
    domain: api
    match: [{ key: ip, network: 198.51.100.16/28 }]
    exempt: true

  # Never denies. Other matching policies still apply.
  - name: health-checks
    domain: api
    match: [{ key: path, value: /healthz }]
    unlimited: true
