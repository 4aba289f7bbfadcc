policies:
  - { name: a, domain: d, match: [{ key: a }], mode: split, limit: { quota: 5, per: fortnight } }
  - { name: b, domain: d, match: [{ key: b }], mode: approximate, max_overshoot: 5%, limit: { quota: 5, per: day }, on_store_failure: local }
  - { name: c, domain: d, match: [{ key: c }], mode: strict, limit: { quota: 5, per: day }, reserve: { rate: 1%, burst: 2% } }
  - { name: d, domain: d, match: [{ key: d }], mode: split, limit: { quota: 5, per: day }, wait: 1s }
# expect: 2:85: `limit.per` is no window of time: `fortnight`; write `second`, `minute`, `hour`, `day`, `week`, `month`, `quarter` or `year`, or a length from 1s to 366d such as `15m` (s, m, h or d)
# expect: 3:135: `on_store_failure` is `local`, and a bucket in memory, empty at first, would not fill before the window ends; write `deny`, `allow` or `allow_and_count`
# expect: 4:102: `reserve` has a part for the rate and one for the burst, and the limit has neither; write one share of it, such as `reserve: 10%`
# expect: 5:98: `wait` means nothing in `mode: split`, where no region lends to another; remove it, or write 0
