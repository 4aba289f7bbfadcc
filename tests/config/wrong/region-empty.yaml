# nothing but a comment
# expect: 1:1: `policies` is missing; name a policy file; or add `cluster` to join other regions
