# The answers of script.yaml that differ from the last release's on purpose. Each is `step: path`, as the test
# prints it, and `*` stands for any text. The test also fails if a pattern no longer fits any difference.
#
# A reason must be one of these: the release's result was wrong, or the meaning stays while the value or the
# wording changes. Put what users notice into CHANGELOG.md too. A new release starts with `[]`.

[]
