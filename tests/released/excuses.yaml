# The answers of script.yaml that differ from the last release's on purpose. Each is `step: path`, as the test
# prints it, and `*` stands for any text. The test also fails if a pattern no longer fits any difference.
#
# A reason must be one of these: the release's result was wrong, or the meaning stays while the value or the
# wording changes. Put what users notice into CHANGELOG.md too. A new release starts with `[]`.

- reason: A peer's line now ends with the peer's version.
  answers: ["status: stdout: peer *"]
- reason: A cut-off region keeps its leases for as long as its liveness lasts, whatever the policy.
  answers: ["validate: stdout: and what is left of its lease*", "validate-json: stdout.files.0.policies.*.pool.lease_us"]
- reason: A region holds at most a tenth of a long quota, and keeps a standing allotment of a short one.
  answers:
    - "validate: stdout: and what it has been allotted*"
    - "validate-json: stdout.files.0.policies.*.pool.loan_max_micro"
- reason: The pool's line says "leases" and ends with the burst that one region reaches.
  answers: ["validate: stdout: the pool lends the rest*"]
- reason: The schema allows a `max_overshoot` of four digits, and all that it allowed before.
  answers: ["policies-schema: stdout.definitions.percent.pattern"]
- reason: The schema allows quarters, and all that it allowed before.
  answers: ["policies-schema: stdout.definitions.limit.properties.per.pattern"]
- reason: The error for an unknown field also lists the fields for named costs and ids.
  answers: ["unknown-field: body.errors.0.detail"]
- reason: Quotas and costs may reach 10^15. The schema allows all that it allowed before.
  answers: ["policies-schema: stdout.definitions.limit.properties.quota.$ref", "huge-cost: body*.detail"]
- reason: An override was a token bucket, and so admitted up to twice its amount in one unit. It now has windows.
  answers: ["grpc-override: *reset*", "grpc-override: headers.ratelimit.t"]
- reason: A limit without a unit cost Envoy's header its window. The rate is now given in a unit in which it reaches the burst.
  answers: ["grpc*: body.statuses.0.current_limit.requests_per_unit", "grpc*: body.statuses.0.current_limit.unit"]
- reason: A domain may be longer, and a descriptor have more entries. The schemas allow all that they allowed before.
  answers: ["*-schema: *.domain.maxLength", "policies-schema: *.match.maxItems"]
