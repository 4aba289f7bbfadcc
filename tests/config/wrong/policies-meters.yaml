x-any: &any { domain: llm, match: [{ key: customer }] }
policies:
  - { <<: *any, name: a, unlimited: true, usage: { keep: 40d } }
  - { <<: *any, name: b, unlimited: true, usage: { per: minute, keep: 40d } }
  - { <<: *any, name: c, unlimited: true, usage: { per: 6h, time_zone: UTC, keep: 40d } }
  - { <<: *any, name: d, unlimited: true, usage: { per: day, keep: 40d }, mode: strict }
  - { <<: *any, name: e, limit: { quota: 9, per: month }, usage: { per: day, keep: 40d }, mode: strict }
# expect: 3:50: `usage.per` is missing; a meter has no limit to take its windows from; add them, such as `per: day`
# expect: 4:57: `usage.per` is no window for a meter: `minute`; write an hour or more, such as `hour`, `day` or `month`
# expect: 5:72: `usage.time_zone` applies only to windows of a calendar unit; remove it, or write `per: day`
# expect: 6:75: `mode` means nothing beside `unlimited: true`; remove one of them
# expect: 7:73: `usage` has windows of its own only in a meter; beside a `limit` it follows the quota's; remove them, or add another policy with `unlimited: true`
