policies:
  - { on_fault: serve, name: a, domain: d, match: [{ key: k }], limit: { rate: 1/s }, mode: strict }
  - { on_fault: serve, name: b, domain: d, match: [{ key: k }], limit: { rate: 1/s }, mode: split }
  - { on_fault: serve, name: c, domain: d, match: [{ key: k }], limit: { concurrent: 3 }, mode: strict }
  - { on_fault: allow, name: d, domain: d, match: [{ key: k }], limit: { rate: 1/s }, mode: approximate }
  - { on_fault: serve, name: e, domain: d, match: [{ key: k }], limit: { rate: 1/s }, mode: approximate, on_store_failure: deny }
  - { on_fault: serve, name: f, domain: d, match: [{ key: k }], unlimited: true }
# expect: 2:17: `on_fault` is `serve` in `mode: strict`: it would not be strict; write `mode: approximate`, or remove it
# expect: 3:17: `on_fault` is `serve` in `mode: split`, where a partition takes nothing from a region; write `on_store_failure: allow_and_count` instead, or `mode: approximate`
# expect: 4:17: `on_fault` is `serve` in `mode: strict`: it would not be strict; write `mode: approximate`, or remove it
# expect: 5:17: `on_fault` is `allow`; write `serve`
# expect: 6:17: `on_fault` is `serve`, which means `on_store_failure: allow_and_count`, and `on_store_failure` says otherwise; write either `on_fault`, or `on_partition` and `on_store_failure`
# expect: 7:7: `on_fault` means nothing beside `unlimited: true`; remove one of them
