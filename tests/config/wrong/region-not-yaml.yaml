region: a
cluster: { name: c, regions: { a: "http://127.0.0.1:8082" }
telemetry: { log: text }
# expect: 3:1: not valid YAML: while parsing a flow mapping, did not find expected ',' or '}'; fix the YAML there
