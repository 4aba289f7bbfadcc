- region: a
# expect: 1:1: this is a list; write `key: value` entries there, such as `region`, `role`, `name`
