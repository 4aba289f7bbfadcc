policies:
  - { name: "two words", domain: d, match: [{ key: a }], unlimited: true }
  - { name: "", domain: "", match: [{ key: "" }], unlimited: true }
  - { name: "quote\"", domain: "line\nbreak", match: [{ key: "tab\t" }], unlimited: true }
  - { name: ok, domain: d, match: [], unlimited: true }
  - { name: ok2, domain: d, match: { key: a }, unlimited: true }
  - { name: ok3, domain: d, match: [tenant], unlimited: true }
# expect: 2:13: `name` is not a name: `two words`; use 1 to 128 letters, digits and `-_./:`
# expect: 3:13: `name` is not a name: ``; use 1 to 128 letters, digits and `-_./:`
# expect: 3:25: `domain` is empty; give it a value
# expect: 3:44: `match.key` is empty; give it a value
# expect: 4:13: `name` is not a name: `quote\"`; use 1 to 128 letters, digits and `-_./:`
# expect: 4:32: `domain` has control characters: `line\nbreak`; use printable characters
# expect: 4:62: `match.key` has control characters: `tab\t`; use printable characters
# expect: 5:35: `match` has 0 keys; name 1 to 160; for one bucket in all, a key that every request has
# expect: 6:36: `match` is a mapping; write a list: `- …` lines, or `[]` for none
# expect: 7:37: `match` is a single value; write `key: value` entries there, such as `key`, `value`, `network`
