# The answers of script.yaml that differ from the last release's on purpose. Each is `step: path`, as the test
# prints it, and `*` stands for any text. The test also fails if a pattern no longer fits any difference.
#
# A reason must be one of these: the release's result was wrong, or the meaning stays while the value or the
# wording changes. Put what users notice into CHANGELOG.md too. A new release starts with `[]`.

- reason: The release was wrong. One region got 99% of its rate.
  answers:
    - "validate*: stdout.files.0.policies.*_micro_per_s"
    - "validate: stdout: partition: returning tenants keep their whole lease *"
    - "validate-details: stdout: each region always has, less N for clocks:"
- reason: The release was wrong. Without `on_partition`, a cut-off region denied tenants that it could serve.
  answers:
    - "validate-three: stdout.files.0.policies.*.partition.on_partition"
    - "validate-three: stdout.files.0.warnings*"
    - "state: body.policies.*.on_partition"
- reason: The release was wrong. It did not tell that a change stops billing some requests.
  answers:
    - "apply*: stdout.money"
    - "apply*: stdout.warnings"
- reason: The meaning stays. The console's files have changed.
  answers:
    - "console: headers.etag"
- reason: The meaning stays. A request can have more fields.
  answers:
    - "unknown-field: body.errors.0.detail"
- reason: The release was wrong. A customer's history lacked the import that had registered it.
  answers:
    - "customer-suspend: stdout.history"
- reason: The meaning stays. `limit_headers` takes another family, and lists.
  answers:
    - "region-schema: stdout.properties.limit_headers.properties.*.enum*"
- reason: The release was wrong. A shadow denies nothing, so its line says what it would deny.
  answers:
    - "status: stdout: shadow split *"
