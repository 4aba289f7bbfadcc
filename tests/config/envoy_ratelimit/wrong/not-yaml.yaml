domain: d
descriptors: [ { key: a
# expect: 2:16: not valid YAML: unclosed bracket '{'; fix the YAML there
