policies:
  - name: a
    domain: api
    match: [{ key: tenant }]
    limit: { rate: 10/s, burst: 10 }
    mode: strict
    on_store_failure: allow
  - name: b
    domain: api
    match: [{ key: tenant }, { key: op }]
    limit: { rate: 10/s, burst: 10 }
    mode: strict
    on_store_failure: local
    max_overshoot: 5%
# expect: 7:23: `on_store_failure` is `allow` in `mode: strict`: it would not be strict; write `deny`, or change the mode to `approximate` or `split`
# expect: 13:23: `on_store_failure` is `local` in `mode: strict`: it would not be strict; write `deny`, or change the mode to `approximate` or `split`
# expect: 14:5: `max_overshoot` is for `mode: approximate`, and the mode is `strict`; remove it, or change the mode
