// Calls a region with the generated clients. Its arguments are the URLs of the two listeners.
package main

import (
	"context"
	"fmt"
	"net/http"
	"os"

	"generated/admin"
	"generated/decisions"
)

func must[T any](answer T, _ *http.Response, err error) T {
	if err != nil {
		panic(err)
	}
	return answer
}

func main() {
	ctx, ofCalls, ofAdmin := context.Background(), decisions.NewConfiguration(), admin.NewConfiguration()
	ofCalls.Servers[0].URL, ofAdmin.Servers[0].URL = os.Args[1], os.Args[2]
	calls, office := decisions.NewAPIClient(ofCalls).DefaultAPI, admin.NewAPIClient(ofAdmin)

	fields := admin.CustomerFields{Limits: map[string]any{"tokens": map[string]any{"quota": 90_000_000_000}}}
	must(office.CustomersAPI.SetCustomer(ctx, "acme").CustomerFields(fields).Execute())
	must(office.CustomersAPI.GetCustomer(ctx, "acme").Execute())

	values, costs := map[string]string{"customer": "acme"}, map[string]int64{"tokens": 5_000_000_000}
	checked := must(calls.Check(ctx).Charge(decisions.Charge{Domain: "large", Attributes: values, Costs: costs}).Execute())
	request := decisions.AcquireRequest{Domain: "large", Attributes: values, Costs: costs}
	held := must(calls.Acquire(ctx).AcquireRequest(request).Execute())
	settlement := decisions.Settlement{Receipt: held.GetReceipt(), Costs: map[string]int64{"tokens": 6_000_000_000}}
	settled := must(calls.Settle(ctx).Settlement(settlement).Execute())
	must(calls.Release(ctx).Handle(decisions.Handle{Lease: held.GetLease()}).Execute())
	must(office.DaemonAPI.GetState(ctx).Execute())
	fmt.Println(checked.Limits[0].GetLimit(), settled.Limits[0].GetUsed())
}
