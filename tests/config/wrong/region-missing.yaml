cluster: { regions: { main: "http://127.0.0.1:1", b: "http://127.0.0.1:2" } }
# expect: 1:1: `region` is missing; name one of `cluster.regions`; a region that has run without a name is `main`
