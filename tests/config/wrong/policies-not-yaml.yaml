policies:
  - name: a
   domain: api
# expect: 3:4: not valid YAML: while parsing a block collection, did not find expected '-' indicator; fix the YAML there
