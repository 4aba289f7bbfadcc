policies:
  - { name: a, domain: d, match: [{ key: a }], limit: { rate: 1/s } }
  - { name: b, domain: d, match: [{ key: b }], limit: { rate: 1/s }, mode: stict }
  - { name: c, domain: d, match: [{ key: c }], limit: { rate: 1/s }, mode: approximate }
  - { name: d, domain: d, match: [{ key: d }], limit: { rate: 1/s }, mode: approximate, max_overshoot: 0% }
  - { name: e, domain: d, match: [{ key: e }], limit: { rate: 1/s }, mode: approximate, max_overshoot: 6401% }
  - { name: f, domain: d, match: [{ key: f }], limit: { rate: 1/s }, mode: split, max_overshoot: 10% }
  - { name: g, domain: d, match: [{ key: g }], limit: { rate: 1/s }, mode: split, reserve: 10% }
  - { name: h, domain: d, match: [{ key: h }], limit: { rate: 1/s }, mode: split, wait: 10ms }
  - { name: i, domain: d, match: [{ key: i }], limit: { rate: 1/s }, mode: strict, wait: 6s }
  - { name: j, domain: d, match: [{ key: j }], limit: { rate: 1/s }, mode: split, on_store_failure: fail, shadow: 1 }
# expect: 2:5: `mode` is missing; add `mode: strict`, `mode: approximate` or `mode: split`
# expect: 3:76: `mode` is `stict`; write `strict`, `approximate` or `split`
# expect: 5:104: `max_overshoot` is nothing; write more than 0%, and at most 100% for each region; for none at all, `mode: strict`
# expect: 6:104: `max_overshoot` is not a percentage: `6401%`; write a percentage from 0% to 6400%, such as `10%` or `2.5%` (at most four decimals)
# expect: 7:83: `max_overshoot` is for `mode: approximate`, and the mode is `split`; remove it, or change the mode
# expect: 8:83: `reserve` means nothing in `mode: split`, where regions keep all of the limit; remove it, or change the mode
# expect: 9:89: `wait` means nothing in `mode: split`, where no region lends to another; remove it, or write 0
# expect: 10:90: `wait` is out of range: `6s`; write a number and `us`, `ms`, `s`, `m`, `h` or `d`, from 0s to 5s
# expect: 11:101: `on_store_failure` is `fail`; write `deny`, `allow`, `allow_and_count` or `local`
# expect: 11:115: `shadow` is `1`; write `true` or `false`
