domain: d
descriptors:
  - a
  - key: [x]
  - key: b
    rate_limit: 5
  - key: c
    descriptors: { key: d }
# expect: 3:5: `descriptors` is a single value; write `key: value` entries there, such as `key`, `value`, `rate_limit`
# expect: 4:10: `key` is a list; give it a single value
# expect: 6:17: `rate_limit` is a single value; write `key: value` entries there, such as `unit`, `requests_per_unit`, `unlimited`
# expect: 8:18: `descriptors` is a mapping; write a list: `- …` lines, or `[]` for none
