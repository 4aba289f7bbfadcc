# Tests of policies.yaml. `quorate test config/policies.test.yaml` runs them, without a daemon.
# docs/reference/tests.md describes every key.

policies: policies.yaml
customers: [{ name: acme, plan: pro }]

tests:
  - name: a tenant has a burst of 100, and then 10 a second
    steps:
      - { check: &tenant { domain: api, attributes: { tenant: 42 } }, times: 100, expect: allowed }
      - { check: *tenant, expect: denied, by: tenant-requests }
      - { wait: 1s }
      - { check: *tenant, times: 10, expect: allowed }
      - { check: *tenant, expect: denied }

  - name: attributes meet every policy that fits, and a descriptor only the most exact
    steps:
      - check: { domain: api, attributes: { tenant: 42, op: search } }
        policies: [tenant-requests, search]
      - check: { domain: api, descriptors: [[{ key: tenant, value: 42 }, { key: op, value: payout }]] }
        policies: [payments]

  - name: a banned tenant is denied, but for preflights and from the office
    steps:
      - { check: { domain: api, attributes: { tenant: banned } }, expect: denied, by: banned }
      - { check: { domain: api, attributes: { tenant: banned, method: OPTIONS } }, expect: allowed }
      - { check: { domain: api, attributes: { tenant: banned, ip: 198.51.100.20 } }, expect: allowed }
      - { check: { domain: api, attributes: { path: /healthz } }, times: 1000, expect: allowed }

  - name: five password resets in any 15 minutes
    steps:
      - { check: &reset { domain: auth, attributes: { account: ann, op: reset } }, times: 5, every: 1m, expect: allowed }
      - { check: *reset, expect: denied, by: password-resets }
      - { wait: 12m }
      - { check: *reset, expect: allowed }

  - name: a quota starts anew with the month
    start: 2027-01-31T23:00:00Z
    steps:
      - { check: { domain: billing, attributes: { tenant: 42 }, cost: 1000000 }, expect: allowed }
      - { check: &billed { domain: billing, attributes: { tenant: 42 } }, expect: denied, by: plan-month }
      - { wait: 1h }
      - { check: *billed, expect: allowed, remaining: { plan-month: 999999 } }

  - name: usage beyond the limit denies the next call
    steps:
      - { report: { domain: llm, attributes: { tenant: 42 }, costs: { tokens: 1200000 } } }
      - { check: { domain: llm, attributes: { tenant: 42 }, costs: { tokens: 1 } }, expect: denied, by: llm-tokens }

  - name: a plan raises the monthly tokens at once
    steps:
      - { check: { domain: llm, attributes: { customer: acme }, costs: { tokens: 2000000 } }, expect: allowed }
      - { check: &large { domain: llm, attributes: { customer: globex }, costs: { tokens: 2000000 } }, expect: denied }
      - { customer: { name: globex, plan: pro } }
      - { check: *large, expect: allowed, remaining: { tokens-month: 48000000 } }

  - name: three exports at a time
    steps:
      - { acquire: &export { domain: api, attributes: { tenant: 42, op: export } }, times: 3, expect: allowed }
      - { acquire: *export, expect: denied, by: exports }
      - { release: 1 }
      - { acquire: *export, expect: allowed }

  - name: batches leave a part of the provider's burst to others
    steps:
      - { check: { domain: outbound, attributes: { provider: llm, class: batch }, cost: 350 }, expect: allowed }
      - { check: { domain: outbound, attributes: { provider: llm, class: batch } }, expect: denied }
      - { check: { domain: outbound, attributes: { provider: llm }, cost: 150 }, expect: allowed }

  - name: five visits an hour
    steps:
      - { check: &visit { domain: site, attributes: { ip: 192.0.2.1 } }, times: 5, expect: allowed }
      - { check: *visit, expect: denied, by: visitors }
