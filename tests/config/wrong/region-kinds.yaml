region: [a]
listen: 8080
store:
  embedded: yes
cluster: { name: {}, regions: [a, b] }
redact: api_key
peer_tls:
unmatched: maybe
policies: ~
# expect: 1:9: `region` is a list; give it a single value
# expect: 2:9: `listen` is a single value; write `key: value` entries there, such as `http`, `grpc`, `peer`
# expect: 4:13: `store.embedded` is a single value; write `key: value` entries there
# expect: 5:18: `cluster.name` is a mapping; give it a single value
# expect: 5:31: `cluster.regions` is a list; write `key: value` entries there
# expect: 6:9: `redact` is a single value; write a list: `- …` lines, or `[]` for none
# expect: 7:9: `peer_tls.cert` is missing; name the file of this region's certificate chain (PEM)
# expect: 7:9: `peer_tls.key` is missing; name the file of its private key (PEM)
# expect: 7:9: `peer_tls.ca` is missing; name the file of the authority that signs all regions' certificates (PEM)
# expect: 8:12: `unmatched` is `maybe`; write `allow` or `deny`
# expect: 9:11: `policies` is empty; give it a single value
