import admin.CustomerFields;
import admin.CustomersApi;
import admin.DaemonApi;
import decisions.AcquireRequest;
import decisions.Charge;
import decisions.DefaultApi;
import decisions.Handle;
import decisions.Settlement;
import java.util.Map;

/** Calls a region with the generated clients. Its arguments are the URLs of the two listeners. */
public class Main {
    public static void main(String[] urls) throws Exception {
        var region = new decisions.ApiClient();
        var office = new admin.ApiClient();
        region.updateBaseUri(urls[0]);
        office.updateBaseUri(urls[1]);
        var calls = new DefaultApi(region);
        var customers = new CustomersApi(office);

        Map<String, Object> limits = Map.of("tokens", Map.of("quota", 90_000_000_000L));
        customers.setCustomer("acme", new CustomerFields().limits(limits), null, null, null, null, null);
        var stored = customers.getCustomer("acme", null, null).getLimits();
        assert limits.equals(stored) : stored;

        var values = Map.of("customer", "acme");
        var costs = Map.of("tokens", 5_000_000_000L);
        var checked = calls.check(new Charge().domain("large").attributes(values).costs(costs), null);
        var held = calls.acquire(new AcquireRequest().domain("large").attributes(values).costs(costs), null);
        var settled = calls.settle(new Settlement().receipt(held.getReceipt()).costs(Map.of("tokens", 6_000_000_000L)));
        calls.release(new Handle().lease(held.getLease()));
        new DaemonApi(office).getState();
        System.out.println(checked.getLimits().get(0).getLimit() + " " + settled.getLimits().get(0).getUsed());
    }
}
