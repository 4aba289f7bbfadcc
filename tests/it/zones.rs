//! Calendar quotas in time zones, on a cluster whose clocks stand shortly before a local midnight.

use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan};
use crate::support::patience::with_lease;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::logs;
use jiff::Timestamp;

/// The day that begins here has 23 hours in Berlin.
const MIDNIGHT: &str = "2041-03-31T00:00+01";
const POLICIES: &str = "
policies:
  - { name: pooled, domain: pooled, match: [{ key: k }], mode: strict, on_partition: reserve,
      limit: { quota: 30, per: day, time_zone: Europe/Berlin } }
  - { name: moved, domain: moved, match: [{ key: k }], mode: split,
      limit: { time_zone: Europe/Berlin, quota: 30, per: day } }
";

/// Spends until each region answers `over_limit`. Returns the tokens admitted, and the hours until the reset.
async fn exhaust(apis: &[Api], domain: &str) -> (usize, u64) {
    let (mut admitted, mut reset_ms) = (0, 0);
    for api in apis {
        for _ in 0..200 {
            let answer = with_lease(|| api.check(domain, &[("k", "1")], 1)).await;
            admitted += usize::from(answer.status == 200);
            reset_ms = answer.limit()["reset_ms"].as_u64().unwrap_or_default();
            if ["over_limit", "withheld"].contains(&&*answer.reason()) {
                break;
            }
        }
    }
    (admitted, (reset_ms + 1_800_000) / 3_600_000)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn days_turn_at_local_midnight_and_a_new_zone_gives_no_second_quota() {
    let midnight_s = MIDNIGHT.parse::<Timestamp>().expect("a time").as_second();
    let offset_s = |before_s: i64| midnight_s - before_s - Timestamp::now().as_second();
    let clocks = Some([(offset_s(1_500), 0); 3]);
    let plan = Plan { policies: POLICIES.into(), clocks, env: Plan::patient(), ..Plan::default() };
    let cluster = Cluster::start_with(plan, "clock_hold: 0s\n").await;
    let (apis, admin) = (cluster.apis(), cluster.daemons[0].admin());
    assert_eq!(exhaust(&apis, "pooled").await, (30, 0));
    assert_eq!(exhaust(&apis, "moved").await, (30, 0));

    let moved = POLICIES.replace("{ time_zone: Europe/Berlin", "{ time_zone: Asia/Tokyo");
    let answer = admin.put_yaml("/v1/policies", &moved).await.expect("an answer");
    assert!(answer.text.contains("`moved` keeps its running window"), "{}", answer.text);
    for daemon in &cluster.daemons {
        logs(daemon, "policies are in use version=2").await;
    }
    assert_eq!(exhaust(&apis, "moved").await, (0, 0), "the next day has begun only in Tokyo");
    let shown = admin.get("/v1/policies").await.expect("the policies").text;
    let again = admin.put_yaml("/v1/policies?dry_run=1", &shown).await.expect("an answer");
    assert_eq!(again.json(), serde_json::json!({ "version": 3, "dry_run": true, "unchanged": true }));

    cluster.daemons.iter().for_each(|daemon| daemon.set_clock(offset_s(25)));
    for api in &apis {
        eventually("the day turns", HANG, || async {
            let answer = api.check("moved", &[("k", "1")], 0).await;
            hold(answer.remaining() > 0, || answer.text)
        })
        .await;
    }
    assert_eq!(exhaust(&apis, "pooled").await, (30, 23));
    assert_eq!(exhaust(&apis, "moved").await, (30, 16));
}
