# Calls that must mean the same to the last release and to this build, on three regions with Redis. Use only what the
# release has, limits that gain no token during the run, and the longest `wait`. After a change, record the release's
# answers again, as README.md says.
#
#   name      names the step in the recording and in excuses.yaml
#   region    0 (the default), 1 or 2
#   http      a method and a path for the callers' listener, with `headers` and `body`; `$LEASE` is the last permit,
#             and `$RECEIPT` the last receipt
#   admin     the same for the admin listener
#   grpc      ShouldRateLimit
#   run       a command
#   status    the release's HTTP status, gRPC code or exit code
#   until     repeats the call until these paths have these values; that of a list is `[its length]`.
#             A decision with `no_lease` is always repeated.
#   settles   the call changes nothing, and its answer follows the steps before it with a delay; so it is repeated
#             until it agrees with the recording
#   reads     `json-or-lines` (the default); `words`: lines without their numbers; `yaml`; `nothing`;
#             `flags`: those of the command and of all below it; `metrics`: types, labels, and the values of `series`
#   leeway    paths that cannot be equal: `seconds` and `millis` may differ by the time that a run has taken,
#             `varies` keeps its type, and `skips` may be missing

settings: |
  redact: [email]
  forward_auth:
    domain: web
    trusted_proxies: 1
    attributes: { tenant: "header:x-tenant", ip: client-ip, path: path }

files:
  policies.yaml: |
    policies:
      - { name: rate, domain: rate, match: [{ key: k }], limit: { rate: 3/d, burst: 30 }, mode: split }
      - { name: quota, domain: quota, match: [{ key: k }], limit: { quota: 30, per: month }, mode: split }
      - { name: clock, domain: clock, match: [{ key: k }], limit: { quota: 30, per: month }, mode: split }
      - { name: zoned, domain: zoned, match: [{ key: k }], mode: split,
          limit: { quota: 30, per: day, time_zone: Asia/Tokyo } }
      - { name: log, domain: log, match: [{ key: k }], mode: split,
          limit: { quota: 30, per: day, algorithm: sliding_log } }
      - { name: sliding, domain: sliding, match: [{ key: k }], mode: split,
          limit: { quota: 30, per: day, algorithm: sliding_window } }
      - { name: permits, domain: permits, match: [{ key: k }], limit: { concurrent: 6, ttl: 60m }, mode: split }
      - { name: always, domain: always, match: [{ key: k }], limit: { quota: 30, per: year }, mode: split, charge: always }
      - { name: shadow, domain: shadow, match: [{ key: k }], limit: { rate: 3/d, burst: 3 }, mode: split, shadow: true }
      - { name: secret, domain: secret, match: [{ key: email }], limit: { rate: 3/d, burst: 30 }, mode: split }
      - { name: strict-rate, domain: strict-rate, match: [{ key: k }], limit: { rate: 6/d, burst: 600 }, mode: strict, wait: 5s }
      - { name: strict-quota, domain: strict-quota, match: [{ key: k }], limit: { quota: 600, per: year }, mode: strict, wait: 5s }
      - { name: strict-permits, domain: strict-permits, match: [{ key: k }], limit: { concurrent: 9, ttl: 60s }, mode: strict, wait: 5s }
      - { name: small, domain: small, match: [{ key: k }], limit: { quota: 20, per: day }, mode: strict, wait: 5s }
      - { name: loose, domain: loose, match: [{ key: k }], limit: { quota: 600, per: year }, mode: approximate, max_overshoot: 10%, wait: 5s }
      - { name: tenant, domain: api, match: [{ key: tenant }], limit: { quota: 30, per: year }, mode: split }
      - { name: gold, domain: api, match: [{ key: tenant, value: "gold*" }], limit: { quota: 300, per: year }, mode: split }
      - { name: search, domain: api, match: [{ key: tenant }, { key: op, value: search }], limit: { rate: 3/d, burst: 6 }, mode: split }
      - { name: everyone, domain: api, match: [{ key: ip, shared: true }], limit: { quota: 9, per: year }, mode: split }
      - { name: free, domain: api, match: [{ key: health }], unlimited: true }
      - { name: staff, domain: api, match: [{ key: staff }], exempt: true }
      - { name: web, domain: web, match: [{ key: ip }], limit: { rate: 3/d, burst: 3 }, mode: split }
      - { name: office, domain: network, match: [{ key: ip, network: 10.0.0.0/8 }], limit: { quota: 30, per: quarter }, mode: split }
      - { name: tokens, domain: llm, match: [{ key: customer }], customer_key: customer, cost: tokens, mode: split,
          limit: { quota: 900, per: month }, plans: { pro: { quota: 9000 } }, usage: { keep: 40d } }
      - { name: credit, domain: credit, match: [{ key: customer }], customer_key: customer, mode: strict, wait: 5s,
          limit: { quota: 0, per: never }, usage: { keep: 40d } }
      - { name: logins, domain: logins, match: [{ key: k }], mode: strict, wait: 5s,
          limit: { quota: 5, per: day, algorithm: sliding_log } }
      - { name: kept, domain: kept, match: [{ key: k }], limit: { rate: 6/d, burst: 600 }, mode: strict, wait: 5s, on_partition: keep }
      - { name: served, domain: served, match: [{ key: k }], limit: { quota: 600, per: year }, mode: approximate,
          max_overshoot: 10%, on_partition: local, on_store_failure: allow_and_count, wait: 5s }
      - { name: billed, domain: billed, match: [{ key: customer }], customer_key: customer, mode: approximate, on_fault: serve,
          wait: 5s, limit: { quota: 600, per: month }, plans: { pro: { quota: 6000 } }, usage: { keep: 40d } }
      - { name: paid, domain: paid, match: [{ key: buyer }], customer_key: buyer, mode: strict, wait: 5s,
          limit: { quota: 100, per: month }, then: paid-credit, usage: { keep: 40d } }
      - { name: paid-credit, domain: paid, match: [{ key: buyer }], customer_key: buyer, mode: strict, wait: 5s,
          limit: { quota: 0, per: never }, usage: { keep: 40d } }
      - { name: meter, domain: metered, match: [{ key: buyer }, { key: model }], customer_key: buyer, unlimited: true,
          usage: { per: day, keep: 40d } }
      - { name: served-permits, domain: served-permits, match: [{ key: k }], limit: { concurrent: 9, ttl: 60s },
          mode: approximate, on_fault: serve, wait: 5s }
      - { name: month-cap, domain: capped, match: [{ key: payer }], customer_key: payer, mode: strict, wait: 5s, explain: true,
          limit: { quota: 1000, per: month }, then: wallet, unit: { symbol: $, per: 100 }, usage: { keep: 40d } }
      - { name: day-cap, domain: capped, match: [{ key: payer }], customer_key: payer, mode: strict, wait: 5s, explain: true,
          limit: { quota: 100, per: day }, then: wallet, unit: { symbol: $, per: 100 }, usage: { keep: 40d } }
      - { name: wallet, domain: capped, match: [{ key: payer }], customer_key: payer, mode: strict, wait: 5s, explain: true,
          limit: { quota: 0, per: never }, unit: { symbol: $, per: 100 }, usage: { keep: 40d } }
      - { name: explained, domain: explained, match: [{ key: k }], limit: { quota: 1500, per: year }, mode: split, explain: true,
          unit: { symbol: $, per: 100 } }
      - { name: yielding, domain: yielding, match: [{ key: k }], limit: { rate: 3/d, burst: 300 }, mode: split,
          yield: [{ key: class, value: batch, leave: 30% }] }
      - { name: fair, domain: fair, match: [{ key: k }], limit: { rate: 3/d, burst: 300 }, mode: split, fair_by: tenant }
      - { name: provider, domain: provider, match: [{ key: k }], limit: { rate: 3/d, burst: 300 }, mode: split, pause_max: 12h }
  customers.csv: |
    name,anchor,tokens
    globex,2031-01-31,6000
    initech,,
  smaller.yaml: |
    policies:
      - { name: rate, domain: rate, match: [{ key: k }], limit: { rate: 3/d, burst: 15 }, mode: split }
      - { name: quota, domain: quota, match: [{ key: k }], limit: { quota: 30, per: month }, mode: split }
      - { name: added, domain: added, match: [{ key: k }], unlimited: true }
  shared.yaml: |
    policies:
      - { name: llm, domain: outbound, match: [{ key: provider }], limit: { rate: 2000000/m }, mode: strict,
          yield: [{ key: class, value: batch, leave: 30% }], fair_by: customer, pause_max: 5m }
  typical.yaml: |
    policies:
      - { name: large, domain: api, match: [{ key: a }], limit: { rate: 1000/s, burst: 2000 }, mode: strict }
      - { name: small, domain: api, match: [{ key: b }], limit: { rate: 20/m }, mode: strict }
      - { name: loose, domain: api, match: [{ key: c }], limit: { rate: 100/s }, mode: approximate, max_overshoot: 10% }
      - { name: plan, domain: api, match: [{ key: d }], limit: { quota: 1000000, per: month }, mode: strict, reserve: 10% }
      - { name: split, domain: api, match: [{ key: e }], limit: { rate: 30/s }, mode: split, on_store_failure: local }
  wrong.yaml: |
    policies:
      - { name: wrong, domain: api, match: [{ key: k }], limit: { rate: fast }, mode: strict }
  region.yaml: |
    region: us-east
    data_dir: data
    cluster: { name: prod, regions: { us-east: "http://127.0.0.1:8082" } }
    policies: typical.yaml
  alone.yaml: |
    data_dir: data
    store: { redis: { url: "redis://127.0.0.1:6379" } }
    policies: serving.yaml
  serving.yaml: |
    policies:
      - { name: plan, domain: api, match: [{ key: customer }], limit: { quota: 1000, per: month }, mode: approximate, on_fault: serve }
      - { name: pace, domain: api, match: [{ key: customer }], limit: { rate: 5/s }, mode: strict, on_partition: reserve }
  envoy.yaml: |
    domain: edge
    descriptors:
      - { key: user, rate_limit: { unit: minute, requests_per_unit: 60 } }
      - { key: path, value: /health, rate_limit: { unlimited: true } }

leeway:
  seconds: [headers.ratelimit.t, headers.ratelimit.w, headers.x-ratelimit-reset, headers.retry-after, "*.duration_until_reset"]
  millis: ["*reset_ms", "*full_ms", "*retry_after_ms", "*at_ms"]
  # Errors may be reworded.
  varies: [headers.date, headers.content-length, body.lease, body.receipt, body.detail, "*.faults.*.what", "*.faults.*.mend", "*.waits_for"]
  skips: ["*.waits_for.*"]

steps:
  # Commands that need no cluster
  - { name: flags, run: quorate, reads: flags, status: 0 }
  - { name: version, run: quorate --version, reads: words, status: 0 }
  - { name: unknown-flag, run: quorate status --nonsense, status: 2 }
  - { name: validate, run: "quorate validate typical.yaml --regions 3", status: 0 }
  - { name: validate-json, run: "quorate validate typical.yaml --regions 3 --json", status: 0 }
  - { name: validate-three, run: "quorate validate typical.yaml --regions a,b,c --json", status: 0 }
  - { name: validate-region, run: quorate validate region.yaml --json, status: 0 }
  - { name: validate-alone, run: quorate validate alone.yaml --json, status: 0 }
  - { name: validate-serving, run: "quorate validate serving.yaml --regions 3 --json", status: 0 }
  - { name: validate-details, run: "quorate validate serving.yaml --regions 3 --details", reads: words, status: 0 }
  - { name: validate-shared, run: "quorate validate shared.yaml --regions 3 --json", status: 0 }
  - { name: validate-wrong, run: quorate validate wrong.yaml --json, status: 1 }
  - { name: validate-missing, run: quorate validate missing.yaml, status: 2 }
  - { name: import, run: quorate import envoy-ratelimit envoy.yaml, reads: yaml, status: 0 }
  - { name: policies-schema, run: quorate schema policies, status: 0, leeway: &schema { varies: ["*.description"] } }
  - { name: region-schema, run: quorate schema region, status: 0, leeway: *schema }

  # The cluster
  - { name: lead, run: quorate region transfer-leader ap-south, reads: nothing, status: 0, until: { status: 0 } }
  - { name: healthz, admin: GET /healthz, status: 200 }
  - { name: readyz, admin: GET /readyz, status: 200, until: { status: 200 } }
  - { name: ready, run: quorate status --ready, status: 0, until: { status: 0 } }
  - name: regions
    admin: GET /v1/regions
    status: 200
    settles: true
    # The new leader has yet to hear from the others.
    until: { body.regions.1.reachable: true, body.regions.2.reachable: true }
  - { name: region-list, run: quorate region list, reads: words, status: 0, settles: true }
  - { name: region-list-json, run: quorate region list --json, status: 0, settles: true }
  - { name: region-unknown, run: quorate region promote nowhere, status: 1 }
  - name: state
    admin: GET /v1/state
    status: 200
    settles: true
    until:
      body.degraded: [0]
      body.regions.eu-west.said.leader: ap-south
      body.regions.eu-west.said.not_ready: [0]
      body.regions.eu-west.said.degraded: [0]
      body.regions.us-east.said.leader: ap-south
      body.regions.us-east.said.not_ready: [0]
      body.regions.us-east.said.degraded: [0]
      # A region tells of its clock once it knows cluster time.
      body.regions.ap-south.said.clock.set_backs: 0
      body.regions.eu-west.said.clock.set_backs: 0
      body.regions.us-east.said.clock.set_backs: 0
    leeway:
      millis: [body.now_ms, body.time_of_day_ms, "*.clock.offset_ms"]
      varies: [body.version, "*.said.version", "*.store.version", "*_us", "*age_ms", "*uptime_ms", "*.session", "*.term", "*.applied", "*.last",
               "*.matched", "*.epoch", "body.events.0.*", body.events, "body.history.*"]
      skips: ["body.events.1*", "body.events.2*", "body.events.3*", "body.events.4*", "body.events.5*", "body.events.6*",
              "body.events.7*", "body.events.8*", "body.events.9*", "body.history.regions.*.*"]
  - { name: status, run: quorate status, reads: words, status: 0, settles: true, until: { status: 0 } }
  # Quotas work once a region knows the cluster time.
  - { name: clock-0, region: 0, http: POST /v1/check, body: &clock { domain: clock, attributes: { k: a } }, status: 200, until: { status: 200 } }
  - { name: clock-1, region: 1, http: POST /v1/check, body: *clock, status: 200, until: { status: 200 } }
  - { name: clock-2, region: 2, http: POST /v1/check, body: *clock, status: 200, until: { status: 200 } }

  # Decisions over HTTP
  - { name: rate, http: POST /v1/check, body: { domain: rate, attributes: { k: a } }, status: 200 }
  - { name: rate-cost, http: POST /v1/check, body: { domain: rate, attributes: { k: a }, cost: 7 }, status: 200 }
  - { name: rate-denied, http: POST /v1/check, body: { domain: rate, attributes: { k: a }, cost: 4 }, status: 429 }
  - { name: rate-never, http: POST /v1/check, body: { domain: rate, attributes: { k: a }, cost: 99 }, status: 429 }
  - { name: rate-refund, http: POST /v1/check, body: { domain: rate, attributes: { k: a }, cost: -3 }, status: 200 }
  - { name: rate-ask, http: POST /v1/check, body: { domain: rate, attributes: { k: a }, cost: 0 }, status: 200 }
  - { name: rate-elsewhere, region: 1, http: POST /v1/check, body: { domain: rate, attributes: { k: a } }, status: 200 }
  - { name: quota, http: POST /v1/check, body: { domain: quota, attributes: { k: a }, cost: 8 }, status: 200 }
  - { name: quota-denied, http: POST /v1/check, body: { domain: quota, attributes: { k: a }, cost: 3 }, status: 429 }
  - { name: quota-refund, http: POST /v1/check, body: { domain: quota, attributes: { k: a }, cost: -2 }, status: 200 }
  - { name: zoned, http: POST /v1/check, body: { domain: zoned, attributes: { k: a } }, status: 200 }
  - { name: log, http: POST /v1/check, body: { domain: log, attributes: { k: a }, cost: 8 }, status: 200 }
  - { name: log-denied, http: POST /v1/check, body: { domain: log, attributes: { k: a }, cost: 3 }, status: 429 }
  - { name: sliding, http: POST /v1/check, body: { domain: sliding, attributes: { k: a }, cost: 8 }, status: 200 }
  - { name: sliding-denied, http: POST /v1/check, body: { domain: sliding, attributes: { k: a }, cost: 3 }, status: 429 }
  - { name: shadow, http: POST /v1/check, body: { domain: shadow, attributes: { k: a }, cost: 2 }, status: 200 }
  - { name: report, http: POST /v1/report, body: { domain: quota, attributes: { k: b }, cost: 14 }, status: 200 }
  - { name: in-debt, http: POST /v1/check, body: { domain: quota, attributes: { k: b }, cost: 0 }, status: 429 }
  - { name: always, http: POST /v1/check, body: { domain: always, attributes: { k: a }, cost: 14 }, status: 429 }
  - { name: always-after, http: POST /v1/check, body: { domain: always, attributes: { k: a }, cost: 0 }, status: 429 }

  # Matching
  - { name: two-limits, http: POST /v1/check, body: { domain: api, attributes: { tenant: t, op: search }, cost: 2 }, status: 200 }
  - { name: one-denies, http: POST /v1/check, body: { domain: api, attributes: { tenant: t, op: search } }, status: 429 }
  - { name: none-charged, http: POST /v1/check, body: { domain: api, attributes: { tenant: t }, cost: 0 }, status: 200 }
  - { name: prefix, http: POST /v1/check, body: { domain: api, descriptors: [[{ key: tenant, value: golden }]] }, status: 200 }
  - { name: shared, http: POST /v1/check, body: { domain: api, attributes: { ip: x }, cost: 3 }, status: 200 }
  - { name: shared-other, http: POST /v1/check, body: { domain: api, attributes: { ip: z } }, status: 429 }
  - { name: unlimited, http: POST /v1/check, body: { domain: api, attributes: { health: x } }, status: 200 }
  - { name: exempt, http: POST /v1/check, body: { domain: api, attributes: { staff: x, ip: z } }, status: 200 }
  - { name: unmatched, http: POST /v1/check, body: { domain: other, attributes: { k: a } }, status: 200 }

  # Mistakes
  - { name: not-json, http: POST /v1/check, body: "{", headers: { content-type: application/json }, status: 400 }
  - { name: unknown-field, http: POST /v1/check, body: { domain: rate, attributes: { k: a }, weight: 1 }, status: 400 }
  - { name: no-domain, http: POST /v1/check, body: { domain: "", attributes: { k: a } }, status: 400 }
  - { name: huge-cost, http: POST /v1/check, body: { domain: rate, attributes: { k: a }, cost: 1000000000000001 }, status: 400 }
  - { name: web-page, http: POST /v1/check, body: { domain: rate, attributes: { k: a } }, headers: { origin: "https://example.com" }, status: 403 }
  - { name: wrong-method, http: GET /v1/check, status: 405 }
  - { name: wrong-path, http: GET /v1/nothing, status: 404 }

  # Permits
  - { name: acquire, http: POST /v1/acquire, body: { domain: permits, attributes: { k: a }, cost: 2 }, status: 200 }
  - { name: acquire-denied, http: POST /v1/acquire, body: { domain: permits, attributes: { k: a } }, status: 429 }
  - { name: renew, http: POST /v1/renew, body: { lease: $LEASE }, status: 200 }
  - { name: renew-elsewhere, region: 1, http: POST /v1/renew, body: { lease: $LEASE }, status: 404 }
  - { name: release, http: POST /v1/release, body: { lease: $LEASE }, status: 200 }
  - { name: renew-released, http: POST /v1/renew, body: { lease: $LEASE }, status: 404 }

  # Forward-auth
  - { name: forward, http: GET /v1/forward-auth, headers: { x-forwarded-for: "2001:db8::1", x-forwarded-uri: /a }, status: 200 }
  - { name: forward-denied, http: POST /v1/forward-auth, headers: { x-forwarded-for: "2001:db8::2", x-forwarded-uri: /a }, status: 429 }
  - { name: forward-forged, http: GET /v1/forward-auth, headers: { x-forwarded-uri: /a, x-original-uri: /b }, status: 400 }

  # gRPC
  - { name: grpc, grpc: { domain: rate, descriptors: [{ entries: [[k, g]] }] }, status: 0 }
  - { name: grpc-hits, grpc: { domain: rate, hits: 8, descriptors: [{ entries: [[k, g]] }] }, status: 0 }
  - { name: grpc-denied, grpc: { domain: rate, descriptors: [{ entries: [[k, g]], hits: 3 }] }, status: 0 }
  - { name: grpc-refund, grpc: { domain: rate, descriptors: [{ entries: [[k, g]], hits: 2, negative: true }] }, status: 0 }
  - { name: grpc-ask, grpc: { domain: rate, descriptors: [{ entries: [[k, g]], hits: 0 }] }, status: 0 }
  - { name: grpc-quota, grpc: { domain: quota, descriptors: [{ entries: [[k, g]] }] }, status: 0 }
  - { name: grpc-shadow, grpc: { domain: shadow, hits: 2, descriptors: [{ entries: [[k, g]] }] }, status: 0 }
  - { name: grpc-override, grpc: { domain: rate, descriptors: [{ entries: [[k, o]], limit: [5, DAY] }] }, status: 0 }
  - name: grpc-several
    grpc: { domain: api, descriptors: [{ entries: [[tenant, g], [op, search]] }, { entries: [[nothing, x]] }, { entries: [[health, x]] }] }
    status: 0
  - { name: grpc-exempt, grpc: { domain: api, descriptors: [{ entries: [[ip, x]] }, { entries: [[staff, x]] }] }, status: 0 }
  - { name: grpc-no-domain, grpc: { descriptors: [{ entries: [[k, g]] }] }, status: 3 }

  # The counts are known until requests begin to wait.
  - name: counts
    admin: GET /metrics
    reads: metrics
    series: [quorate_decisions_total, quorate_cost_tokens_total, quorate_bad_requests_total, quorate_unmatched_total]
    status: 200
    settles: true
    leeway: { skips: ['*policy="clock"*', "label.*", "type.*"] }

  # Pooled limits. What is left after a lease depends on when the lease arrives.
  - { name: pooled-rate-unused, http: POST /v1/check, body: { domain: strict-rate, attributes: { k: unused }, cost: 0 }, status: 200 }
  - { name: pooled-rate, http: POST /v1/check, body: { domain: strict-rate, attributes: { k: a } }, status: 200 }
  - { name: pooled-rate-never, http: POST /v1/check, body: { domain: strict-rate, attributes: { k: b }, cost: 601 }, status: 429 }
  - { name: pooled-quota-unused, http: POST /v1/check, body: { domain: strict-quota, attributes: { k: unused }, cost: 0 }, status: 200 }
  - { name: pooled-quota, http: POST /v1/check, body: { domain: strict-quota, attributes: { k: a } }, status: 200 }
  - { name: pooled-grpc, grpc: { domain: strict-quota, descriptors: [{ entries: [[k, g]] }] }, status: 0 }
  - { name: pooled-loose, http: POST /v1/check, body: { domain: loose, attributes: { k: a } }, status: 200 }
  - { name: pooled-small-unused, http: POST /v1/check, body: { domain: small, attributes: { k: unused }, cost: 0 }, status: 200 }
  - name: leased-rate
    region: 1
    http: POST /v1/check
    body: { domain: strict-rate, attributes: { k: leased }, cost: 400 }
    status: 200
    leeway: &leased { varies: ["*remaining", "*full_ms", "*reset*", "*retry*after*", "headers.ratelimit.*", body.expires_ms] }
  - { name: leased-quota, region: 1, http: POST /v1/check, body: { domain: strict-quota, attributes: { k: leased }, cost: 400 }, status: 200, leeway: *leased }
  - { name: leased-quota-spent, region: 2, http: POST /v1/check, body: { domain: strict-quota, attributes: { k: leased }, cost: 400 }, status: 429, leeway: *leased, until: { body.limits.0.reason: over_limit } }
  - { name: leased-small, region: 2, http: POST /v1/check, body: { domain: small, attributes: { k: a } }, status: 200, leeway: *leased }
  - { name: leased-permit, region: 2, http: POST /v1/acquire, body: { domain: strict-permits, attributes: { k: a } }, status: 200, leeway: *leased }

  # Decisions by command
  - { name: check, run: quorate check --domain rate --cost 9 k=c, reads: words, status: 0 }
  - { name: check-denied, run: quorate check --domain rate --cost 2 k=c, reads: words, status: 1 }
  - { name: check-json, run: quorate check --domain rate --json k=c, status: 0 }
  - { name: check-report, run: quorate check --domain quota --cost 12 --report --json k=c, status: 1 }
  - { name: check-wrong, run: quorate check --domain rate k, status: 2 }

  # Customers
  - { name: customer-put, admin: PUT /v1/customers/acme, body: { plan: pro, anchor: "2031-01-17T00:00:00Z" }, status: 200,
      leeway: &dated { varies: ["*.at", "*.from"] } }
  - { name: customer-stale, admin: PATCH /v1/customers/acme, body: { suspended: true }, headers: { if-match: '"99"' }, status: 412 }
  - { name: customer-wrong-plan, admin: PUT /v1/customers/other, body: { plan: gold }, status: 400 }
  - { name: customer-unknown, admin: GET /v1/customers/other, status: 404 }
  - { name: customers-import, run: quorate customers import customers.csv, status: 0 }
  # A change shows the balances too, without the regions that answer late.
  - { name: customer-suspend, run: quorate customers set initech --suspend --reason unpaid --json, status: 0,
      leeway: &changed { varies: ["*.at", "*.from", "*.balances.*.remaining", "*.balances.*.withheld", "*.incomplete"], skips: ["*.incomplete.*"] } }
  - { name: customer, admin: GET /v1/customers/globex, status: 200, settles: true, leeway: *dated, until: { body.balances.0.remaining: 6000 } }
  - { name: customer-show, run: quorate customers show acme, reads: words, status: 0, settles: true }
  - { name: customers, admin: GET /v1/customers, status: 200 }
  - { name: customers-list, run: quorate customers list, status: 0 }
  - { name: suspended, http: POST /v1/check, body: { domain: llm, attributes: { customer: initech } }, status: 429 }
  - { name: network, http: POST /v1/check, body: { domain: network, attributes: { ip: 10.1.2.3 } }, status: 200 }

  # Ids and receipts
  - { name: estimate, http: POST /v1/check, body: &estimate { domain: llm, attributes: { customer: acme }, costs: { tokens: 200 }, id: one }, status: 200 }
  - { name: estimate-again, http: POST /v1/check, body: *estimate, status: 200 }
  - { name: id-reused, http: POST /v1/check, body: { domain: llm, attributes: { customer: acme }, costs: { tokens: 5 }, id: one }, status: 409 }
  - { name: settle-elsewhere, region: 1, http: POST /v1/settle, body: &settle { receipt: $RECEIPT, costs: { tokens: 120 } }, status: 421 }
  - { name: settle, http: POST /v1/settle, body: *settle, status: 200 }
  - { name: settle-again, http: POST /v1/settle, body: *settle, status: 200 }
  - { name: settle-otherwise, http: POST /v1/settle, body: { receipt: $RECEIPT, costs: { tokens: 7 } }, status: 409 }
  - { name: settle-nonsense, http: POST /v1/settle, body: { receipt: nonsense }, status: 400 }

  # Top-ups, prepaid credit and usage
  - { name: top-up, admin: "POST /v1/buckets/tokens/add?customer=acme", body: { amount: 300, id: order-1 }, status: 200 }
  - { name: top-up-otherwise, admin: "POST /v1/buckets/tokens/add?customer=acme", body: { amount: 1, id: order-1 }, status: 409 }
  - { name: no-credit, http: POST /v1/check, body: { domain: credit, attributes: { customer: globex } }, status: 429 }
  - { name: prepay, run: quorate bucket add --policy credit customer=acme --amount 500 --id order-2 --json, status: 0 }
  - { name: prepaid, http: POST /v1/check, body: { domain: credit, attributes: { customer: acme }, cost: 40 }, status: 200, leeway: *leased, until: { status: 200 } }
  - { name: usage, admin: "GET /v1/usage?policy=tokens&customer=acme", status: 200, settles: true, until: { body.usage.0.used: 120 } }
  - { name: usage-prepaid, admin: "GET /v1/usage?policy=credit&customer=acme", status: 200, settles: true, until: { body.usage.0.used: 40 } }
  - { name: usage-csv, run: quorate usage --csv, status: 0, settles: true }
  - { name: usage-wrong, admin: "GET /v1/usage?costumer=acme", status: 400 }
  - { name: take-back, admin: "POST /v1/buckets/tokens/add?customer=acme", body: { amount: -100, id: chargeback-1 }, status: 200 }
  - { name: activity, run: quorate customers activity acme, reads: words, status: 0, settles: true,
      leeway: &repeated { skips: ["stdout: no denials*"] } }
  - { name: restart, run: quorate customers restart acme --id subscription-1, reads: words, status: 0, leeway: *repeated }
  - { name: after-restart, http: POST /v1/check, body: { domain: llm, attributes: { customer: acme }, cost: 0 }, status: 200, leeway: { seconds: [headers.ratelimit-policy.w] } }
  - { name: customer-remove, run: quorate customers remove acme, status: 0 }
  - { name: withheld, admin: GET /v1/withheld, status: 200 }
  - { name: give-back, run: quorate withheld give-back --all --reason asked --dry-run --json, status: 0, settles: true }
  - { name: upgrade-finish, run: quorate upgrade finish, reads: words, status: 0 }

  # Slots, and serving through faults
  - { name: login, http: POST /v1/check, body: { domain: logins, attributes: { k: a }, cost: 5 }, status: 200, until: { status: 200 } }
  - { name: login-elsewhere, region: 1, http: POST /v1/check, body: { domain: logins, attributes: { k: a } }, status: 429, until: { body.limits.0.reason: over_limit } }
  - { name: kept, http: POST /v1/check, body: { domain: kept, attributes: { k: a }, cost: 0 }, status: 200 }
  - { name: served, http: POST /v1/check, body: { domain: served, attributes: { k: a }, cost: 0 }, status: 200 }
  - { name: no-receipt, http: "POST /v1/check?receipt=never", body: { domain: quota, attributes: { k: brief }, id: brief }, status: 200 }
  - { name: serving, admin: "GET /readyz?serving", status: 200 }
  - { name: fail-open, run: quorate fail-open --for 1h --policy kept --reason asked --json, status: 0, leeway: &ordered { millis: ["*until_ms"] } }
  - { name: orders, admin: GET /v1/fail-open, status: 200, leeway: *ordered }
  - { name: fail-open-end, run: quorate fail-open --end --json, status: 0 }

  # The default overshoot, plans in rows of usage, and who is near a limit
  - { name: billed-unused, http: POST /v1/check, body: { domain: billed, attributes: { customer: hooli }, cost: 0 }, status: 200 }
  - { name: billed-plan, run: quorate customers set hooli --plan pro --json, status: 0, leeway: *changed }
  - { name: billed-balances, admin: GET /v1/customers/hooli/activity, status: 200, settles: true, leeway: *dated,
      until: { body.balances.0.remaining: 9000, body.balances.2.remaining: 6000 } }
  - { name: billed, http: POST /v1/check, body: { domain: billed, attributes: { customer: hooli }, cost: 5000 }, status: 200, leeway: *leased, until: { status: 200 } }
  - { name: billed-little, http: POST /v1/check, body: { domain: billed, attributes: { customer: globex } }, status: 200 }
  - { name: usage-billed, admin: "GET /v1/usage?policy=billed", status: 200, settles: true, until: { body.usage: [2] } }
  - { name: usage-above, admin: "GET /v1/usage?policy=billed&above=80%25", status: 200, settles: true, until: { body.usage.0.used: 5000 } }
  - { name: usage-above-csv, run: quorate usage --above 80% --csv, status: 0, settles: true }
  - { name: usage-export, admin: "GET /v1/usage?policy=billed&format=csv", status: 200, settles: true }
  - { name: usage-above-wrong, admin: "GET /v1/usage?above=much", status: 400 }
  - { name: plan-free, admin: PUT /v1/customers/hooli, body: { plan: free }, status: 200, leeway: *dated }

  # A quota and then credit, meters, sums, denials, gaps and clocks
  - { name: buyer, admin: PUT /v1/customers/wayne, body: {}, status: 200, leeway: *dated }
  - { name: buyer-credit, admin: "POST /v1/buckets/paid-credit/add?buyer=wayne", body: { amount: 500, id: order-3 }, status: 200 }
  - { name: paid, http: POST /v1/check, body: { domain: paid, attributes: { buyer: wayne }, cost: 300, id: paid }, status: 200, leeway: *leased, until: { status: 200 } }
  - { name: paid-settle, http: POST /v1/settle, body: { receipt: $RECEIPT, cost: 250 }, status: 200, leeway: *leased }
  - { name: paid-denied, http: POST /v1/check, body: { domain: paid, attributes: { buyer: wayne }, cost: 400 }, status: 429, leeway: *leased }
  - { name: usage-paid, admin: "GET /v1/usage?policy=paid-credit", status: 200, settles: true, until: { body.usage.0.used: 150 } }
  - { name: usage-left-below, run: quorate usage --policy paid-credit --left-below 351 --csv, status: 0, settles: true }
  - { name: usage-left-enough, admin: "GET /v1/usage?policy=paid-credit&left_below=350", status: 200, settles: true }
  - { name: metered, http: POST /v1/check, body: { domain: metered, attributes: { buyer: wayne, model: large }, cost: 70 }, status: 200 }
  - { name: metered-elsewhere, region: 1, http: POST /v1/report, body: { domain: metered, attributes: { buyer: wayne, model: small }, cost: 5 }, status: 200 }
  - { name: usage-sum, admin: "GET /v1/usage?policy=meter&sum_by=buyer", status: 200, settles: true, until: { body.usage.0.used: 75 } }
  - { name: usage-sum-csv, run: quorate usage --policy meter --sum-by model --csv, status: 0, settles: true }
  # A request that was repeated after `no_lease` has left a denial. So denials are those of a name that needs no lease.
  - { name: buyer-activity, admin: "GET /v1/customers/wayne/activity", status: 200, settles: true,
      leeway: &undenied { varies: ["*.at", body.from, "*.denied_requests", "*.denied"], skips: ["body.denials*"] } }
  - { name: too-costly, http: POST /v1/check, body: { domain: paid, attributes: { buyer: oscorp }, cost: 101 }, status: 429 }
  - { name: denials, admin: "GET /v1/customers/oscorp/activity?from=2031-03-12&to=2031-03-13", status: 200, settles: true,
      until: { body.denials.0.policy: paid }, leeway: { varies: ["*.minute", "*_ms"] } }
  - { name: ranking, admin: "GET /v1/customer-search?name=osc&sort=denied", status: 200, settles: true }
  - { name: customer-search, admin: "GET /v1/customer-search?name=way", status: 200, settles: true, leeway: *undenied }
  - { name: served-permit, http: POST /v1/acquire, body: { domain: served-permits, attributes: { k: a } }, status: 200, leeway: *leased }
  - { name: gaps, run: quorate gaps list --json, status: 0, settles: true }
  - { name: gaps-end, run: quorate gaps end us-east --reason asked --json, status: 0 }
  - { name: gaps-end-unknown, admin: POST /v1/gaps/end, body: { region: nowhere, reason: asked }, status: 404 }
  - { name: set-back, run: quorate clock set-back --reason asked --dry-run --json, status: 0, settles: true, leeway: { varies: [stdout.from, stdout.to, "stdout.offsets_ms.*"] } }

  # Several quotas with one credit, credit that expires, money, and the books
  - { name: payer, admin: PUT /v1/customers/stark, body: {}, status: 200, leeway: *dated }
  - { name: wallet, admin: "POST /v1/buckets/wallet/add?payer=stark", body: { amount: 500, id: order-4 }, status: 200 }
  - { name: dated, admin: "POST /v1/buckets/wallet/add?payer=stark", body: { amount: 400, id: gift-1, expires: "2031-04-01T00:00:00Z" }, status: 200 }
  - { name: dated-command, run: quorate bucket add --policy wallet payer=stark --amount 70 --id gift-2 --expires 2031-05-01, status: 0 }
  - { name: dated-take-back, run: quorate bucket add --policy wallet payer=stark --amount=-20 --id gift-3 --expires 2031-05-01 --json, status: 0 }
  - { name: dated-past, admin: "POST /v1/buckets/wallet/add?payer=stark", body: { amount: 1, id: gift-4, expires: "2031-03-01T00:00:00Z" }, status: 409 }
  - { name: dated-quota, admin: "POST /v1/buckets/day-cap/add?payer=stark", body: { amount: 1, id: gift-5, expires: "2031-04-01T00:00:00Z" }, status: 409 }
  - { name: capped, http: POST /v1/check, body: { domain: capped, attributes: { payer: stark }, cost: 250 }, status: 200, leeway: *leased, until: { status: 200 } }
  - { name: usage-capped, admin: "GET /v1/usage?customer=stark&from=2031-03-12&to=2031-03-13&select_by=start", status: 200, settles: true,
      until: { body.usage.0.used: 100 } }
  - { name: usage-wallet, admin: "GET /v1/usage?policy=wallet", status: 200, settles: true, until: { body.usage.0.used: 150 } }
  - { name: usage-money, run: quorate usage --customer stark, status: 0, settles: true }
  - { name: payer-balances, admin: GET /v1/customers/stark/activity, status: 200, settles: true, leeway: *undenied }
  - { name: audit, admin: "GET /v1/audit?customer=stark", status: 200, settles: true }
  - { name: audit-command, run: quorate audit --policy wallet --json, status: 0, settles: true, until: { status: 0 } }

  # Explanations
  - { name: explained, http: POST /v1/check, body: { domain: explained, attributes: { k: a }, cost: 300 }, status: 200 }
  - { name: explained-denied, http: POST /v1/check, body: { domain: explained, attributes: { k: a }, cost: 250 }, status: 429 }
  - { name: explained-grpc, grpc: { domain: explained, hits: 250, descriptors: [{ entries: [[k, a]] }] }, status: 0 }

  # Shared limits and pauses
  - { name: batch, http: POST /v1/check, body: { domain: yielding, attributes: { k: a, class: batch }, cost: 60 }, status: 200 }
  - { name: batch-yields, http: POST /v1/check, body: { domain: yielding, attributes: { k: a, class: batch }, cost: 20 }, status: 429 }
  - { name: batch-grpc, grpc: { domain: yielding, hits: 20, descriptors: [{ entries: [[k, a], [class, batch]] }] }, status: 0 }
  - { name: live, http: POST /v1/check, body: { domain: yielding, attributes: { k: a, class: live }, cost: 20 }, status: 200 }
  - { name: tenant, http: POST /v1/check, body: { domain: fair, attributes: { k: a, tenant: large }, cost: 50 }, status: 200, leeway: *leased }
  - { name: tenant-yields, http: POST /v1/check, body: { domain: fair, attributes: { k: a, tenant: large }, cost: 40 }, status: 429, leeway: *leased }
  - { name: tenant-other, http: POST /v1/check, body: { domain: fair, attributes: { k: a, tenant: small }, cost: 5 }, status: 200, leeway: *leased }
  - { name: pause, http: POST /v1/pause, body: { domain: provider, attributes: { k: a }, for_ms: 86400000 }, status: 200 }
  - { name: pause-unmatched, http: POST /v1/pause, body: { domain: rate, attributes: { k: a }, for_ms: 1000 }, status: 200 }
  - { name: pause-wrong, http: POST /v1/pause, body: { domain: provider, attributes: { k: a } }, status: 400 }
  - { name: paused, http: POST /v1/check, body: &paused { domain: provider, attributes: { k: a }, cost: 0 }, status: 429 }
  - { name: paused-elsewhere, region: 1, http: POST /v1/check, body: *paused, status: 429, until: { status: 429 } }
  - { name: pauses, admin: GET /v1/pauses, status: 200, settles: true, leeway: { millis: ["*.left_ms"] } }
  - { name: pauses-command, run: quorate bucket pauses, reads: words, status: 0, settles: true }
  # Orders to fail open take their numbers in the background.
  - { name: pause-end, admin: "POST /v1/buckets/provider/reset?k=a", body: { reason: asked }, status: 200, until: { status: 200 }, leeway: &numbered { varies: ["*.number"] } }
  - { name: after-pause, http: POST /v1/check, body: *paused, status: 200, until: { status: 200 } }

  # Metrics. Some appear a second after the traffic, and go again without it.
  - { name: traffic, http: POST /v1/check, body: { domain: yielding, attributes: { k: b, class: batch }, cost: 60 }, status: 200 }
  - name: metrics
    admin: GET /metrics
    reads: metrics
    status: 200
    settles: true
    until: { label.quorate_hot_bucket_tokens_total.bucket: true, label.quorate_pool_tokens.holder: true }

  # Buckets
  - { name: bucket, admin: "GET /v1/buckets/quota?k=a", status: 200, settles: true }
  - { name: bucket-pooled-rate, admin: "GET /v1/buckets/strict-rate?k=idle", status: 200, settles: true }
  - { name: bucket-pooled-quota, admin: "GET /v1/buckets/strict-quota?k=idle", status: 200, settles: true }
  - { name: bucket-small, admin: "GET /v1/buckets/small?k=idle", status: 200, settles: true }
  - { name: bucket-permits, admin: "GET /v1/buckets/permits?k=idle", status: 200, settles: true }
  - { name: bucket-redacted, admin: "GET /v1/buckets/secret?email=a", status: 200, settles: true }
  - { name: bucket-unknown, admin: "GET /v1/buckets/nothing?k=a", status: 404 }
  - { name: bucket-wrong-key, admin: "GET /v1/buckets/quota?other=a", status: 400 }
  - { name: bucket-show, run: quorate bucket show --policy quota k=a, reads: words, status: 0, settles: true }
  - { name: bucket-show-json, run: quorate bucket show --policy log --json k=a, status: 0, settles: true }
  - { name: reset, admin: "POST /v1/buckets/quota/reset?k=a", body: { reason: asked }, status: 200, until: { status: 200 }, leeway: *numbered }
  - { name: after-reset, http: POST /v1/check, body: { domain: quota, attributes: { k: a }, cost: 0 }, status: 200, until: { body.limits.0.remaining: 10 } }
  - { name: set, run: quorate bucket set --policy quota --left 12 --reason asked --json k=d, status: 0, until: { status: 0 }, leeway: *numbered }
  - { name: after-set, http: POST /v1/check, body: { domain: quota, attributes: { k: d }, cost: 0 }, status: 200, until: { body.limits.0.remaining: 4 } }
  - { name: set-too-much, admin: "POST /v1/buckets/quota/set?k=d", body: { left: 31, reason: asked }, status: 409 }
  - { name: reset-pooled, run: quorate bucket reset --policy strict-quota --reason asked --json k=a, status: 0, until: { status: 0 }, leeway: *numbered }

  # The state, with traffic
  - name: status-json
    run: quorate status --json
    status: 0
    settles: true
    until: { status: 0 }
    leeway: { varies: ["*"], skips: ["stdout.events.*", "stdout.history.*", "stdout.hottest.*", "stdout.buckets.*", "stdout.traffic.*",
                                      "*.warnings.*"] }
  - { name: top, run: quorate top --count 1, reads: nothing, status: 0 }
  - { name: console, admin: GET /console, reads: nothing, status: 200 }
  - { name: log-filter, admin: GET /v1/log-filter, status: 200 }
  - { name: snapshot-save, run: quorate snapshot save pool.snapshot --json, status: 0,
      leeway: &saved { varies: [stdout.snapshot.version, stdout.snapshot.applied] } }
  - { name: snapshot-show, run: quorate snapshot show pool.snapshot --json, status: 0, leeway: *saved }
  - { name: snapshot-copy, run: quorate snapshot copy pool.snapshot copy.snapshot --json, status: 0, leeway: *saved }
  - { name: snapshot-wrong, run: quorate snapshot show wrong.yaml, status: 1 }

  # Policies
  - { name: policies, admin: GET /v1/policies, reads: yaml, status: 200 }
  - { name: policies-show, run: quorate policies show --json, status: 0 }
  - { name: diff-same, run: quorate policies diff policies.yaml, status: 0 }
  - { name: diff, run: quorate policies diff smaller.yaml, status: 1 }
  - { name: diff-json, run: quorate policies diff smaller.yaml --json, status: 1 }
  - { name: apply-wrong, run: quorate policies apply wrong.yaml, status: 1 }
  - { name: apply-too-many, run: quorate policies apply smaller.yaml --max-removals 1, status: 1 }
  - { name: apply-at-stake, run: quorate policies apply smaller.yaml --max-at-stake 0, status: 1 }
  - { name: apply-dry-run, run: quorate policies apply smaller.yaml --dry-run --json, status: 0 }
  - { name: put-wrong, admin: PUT /v1/policies, body: "policies: 1", headers: { content-type: application/yaml }, status: 400 }
  - { name: put-stale, admin: PUT /v1/policies, body: "policies: []", headers: { content-type: application/yaml, if-match: '"9"' }, status: 412 }
  - { name: apply, run: quorate policies apply smaller.yaml --reason smaller --if-version 1 --yes --json, status: 0 }
  - { name: after-apply, region: 2, http: POST /v1/check, body: { domain: added, attributes: { k: a } }, status: 200, until: { body.limits.0.policy: added } }
  - { name: quota-kept, http: POST /v1/check, body: { domain: quota, attributes: { k: g }, cost: 0 }, status: 200 }
  - { name: rollback, run: quorate policies rollback 1 --reason back --yes, status: 0 }
  - { name: rollback-unknown, admin: POST /v1/policies/rollback/99, status: 404 }
  - { name: history, admin: GET /v1/policies/history, status: 200, leeway: *dated }
  - { name: history-version, run: quorate policies history 2 --json, status: 0, leeway: *dated }
  - { name: demote, run: quorate region demote us-east --json, status: 0 }
  - { name: promote, run: quorate region promote us-east --json, status: 0 }
