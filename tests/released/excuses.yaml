# The answers of script.yaml that differ from the last release's on purpose. Each is `step: path`, as the test
# prints it, and `*` stands for any text. The test also fails if a pattern no longer fits any difference.
#
# A reason must be one of these: the release's result was wrong, or the meaning stays while the value or the
# wording changes. Put what users notice into CHANGELOG.md too. A new release starts with `[]`.

- reason: "`validate` prints three lines for each policy. `--details` and `--json` have the rest."
  answers: ["validate: stdout: *"]
- reason: The schema allows `allow_and_count`, and all that it allowed before.
  answers: ["policies-schema: *.on_store_failure.enum*"]
