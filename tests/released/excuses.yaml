# The answers of script.yaml that differ from the last release's on purpose. Each is `step: path`, as the test
# prints it, and `*` stands for any text. The test also fails if a pattern no longer fits any difference.
#
# A reason must be one of these: the release's result was wrong, or the meaning stays while the value or the
# wording changes. Put what users notice into CHANGELOG.md too. A new release starts with `[]`.

- reason: Each line of the export keeps its columns, and gains `plan` behind them.
  answers:
    - "usage-csv: stdout: policy,customer,start,end,used,limit,final,lost,incomplete"
    - "usage-csv: stdout: credit,acme,*"
    - "usage-csv: stdout: tokens,acme,*"
- reason: The schema allows `on_fault` and a policy without `max_overshoot`, and all that it allowed before.
  answers: ["policies-schema: stdout.definitions.policy.else.allOf*"]
- reason: The schema allows a region file without `cluster`, and all that it allowed before.
  answers: ["region-schema: stdout.required*", "region-schema: stdout.properties.cluster.required*"]
- reason: A `split` bucket is full with the region's share. The release gave the time to a level that it never reaches.
  answers:
    - "rate*: body.limits.0.full_ms"
    - "shadow: body.limits.0.full_ms"
    - "two-limits: body.limits.1.full_ms"
    - "one-denies: body.limits.1.full_ms"
    - "check-json: stdout.limits.0.full_ms"
- reason: A denial has the times of a check with a cost of 0. The release went by the region's reserve alone.
  answers:
    - "pooled-rate-never: body.limits.0.full_ms"
    - "pooled-rate-never: body.limits.0.reset_ms"
    - "pooled-rate-never: headers.x-ratelimit-reset"
