"""Calls a region with the generated clients. Its arguments are the URLs of the two listeners."""

import sys

import admin
import decisions

calls = decisions.DefaultApi(decisions.ApiClient(decisions.Configuration(sys.argv[1])))
office = admin.ApiClient(admin.Configuration(sys.argv[2]))

for limit in (90_000_000_000, {"quota": 90_000_000_000}):
    admin.CustomersApi(office).set_customer("acme", admin.CustomerFields(limits={"tokens": limit}))
    assert admin.CustomersApi(office).get_customer("acme").limits == {"tokens": {"quota": 90_000_000_000}}

request = {"domain": "large", "attributes": {"customer": "acme"}, "costs": {"tokens": 5_000_000_000}}
checked, held = calls.check(decisions.Charge(**request)), calls.acquire(decisions.AcquireRequest(**request))
settled = calls.settle(decisions.Settlement(receipt=held.receipt, costs={"tokens": 6_000_000_000}))
calls.release(decisions.Handle(lease=held.lease))
admin.DaemonApi(office).get_state()
print(checked.limits[0].limit, settled.limits[0].used)
