policies:
  - 5
# expect: 2:5: this is a single value; write `key: value` entries there, such as `name`, `domain`, `match`
