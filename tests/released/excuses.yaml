# The answers of script.yaml that differ from the last release's on purpose. Each is `step: path`, as the test
# prints it, and `*` stands for any text. The test also fails if a pattern no longer fits any difference.
#
# A reason must be one of these: the release's result was wrong, or the meaning stays while the value or the
# wording changes. Put what users notice into CHANGELOG.md too. A new release starts with `[]`.

- reason: The schema allows `approximate` permits, and all that it allowed before.
  answers: ["policies-schema: stdout.definitions.policy.else.allOf*"]

- reason: Only the wording changed. Waits of over a minute read as people say them.
  answers: ["check: stdout*more in*", "check-denied: stdout*try again in*"]

- reason: Only the wording changed, from "lawful requests" to "requests within the limit".
  answers: ["validate-three: stdout.files.0.warnings.*.what"]
- reason: Beside `usage`, a policy with `unlimited` is a meter, and may have these keys. Without it they stay forbidden.
  answers: ["policies-schema: stdout.definitions.policy.then.properties.*"]
