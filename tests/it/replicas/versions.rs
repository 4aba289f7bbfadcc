//! A replica stays up and under load while its member moves between the last release and this build.

use super::fixture::{DEADLINE, answers, exhaust};
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, released_binary};
use crate::support::load::{History, LoadSpec, Steady, admits};
use crate::support::meter::Bound;
use std::time::Duration;

/// A region has 30 tokens of each limit in `SLOW`.
const POLICIES: &str = "
policies:
  - { name: strict, domain: strict, match: [{ key: k }], limit: { rate: 30/s, burst: 60 }, mode: strict }
  - { name: plan, domain: plan, match: [{ key: k }], limit: { quota: 300, per: year }, mode: strict }
  - { name: bucket, domain: bucket, match: [{ key: k }], limit: { rate: 3/d, burst: 90 }, mode: split }
  - { name: year, domain: year, match: [{ key: k }], limit: { quota: 90, per: year }, mode: split }
";
const SLOW: [&str; 2] = ["bucket", "year"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_bound_holds_while_a_member_is_upgraded_and_rolled_back_under_its_replica() {
    let (policies, binary) = (POLICIES.into(), Some(released_binary()));
    let env = vec![("QUORATE_STORE__REDIS__TIMEOUT".into(), "5s".into())];
    let mut cluster = Cluster::start(Plan { policies, binary, env, ..Plan::default() }).await;
    let [member, second, third] = &mut cluster.daemons[..] else { unreachable!() };
    let mut replica = Daemon::down(member.replica_settings());
    replica.binary = released_binary();
    replica.spawn();
    replica.ready().await;
    let (history, apis) = (History::default(), [replica.api(), member.api(), second.api()]);
    let loads = [("strict", 20), ("plan", 3)].map(|(name, rate)| {
        Steady::start(&LoadSpec::new(name, name, &[("k", "7")]), &apis, &[rate; 3], &history)
    });
    // Far more than the reserve.
    let has_leases = |api| admits(&history, "strict", api, (6.., Duration::from_secs(2)), DEADLINE);
    let spend = async |daemon: &Daemon, key| {
        for domain in SLOW {
            answers(daemon, (domain, key, 4), 200).await;
        }
    };

    spend(member, "old").await;
    // The first round has a replica of the release, the second one of this build.
    for is_killed in [false, true] {
        member.upgrade().await;
        if is_killed {
            replica.upgrade().await;
        }
        tokio::join!(has_leases(0), spend(&replica, "old"), spend(&replica, "new"));

        // The leases stay in Redis either way, and the replica goes on spending them.
        if is_killed {
            member.kill();
        } else {
            assert!(member.stop().await.success());
        }
        member.binary = released_binary();
        member.spawn();
        member.ready().await;
        tokio::join!(has_leases(0), has_leases(1), spend(member, "old"), spend(member, "new"));
    }
    for daemon in [&mut *second, &mut *third, &mut *member] {
        daemon.upgrade().await;
    }
    has_leases(0).await;
    drop(loads);

    Bound::per_second(30, 60).must_hold(&history.admitted("strict"));
    for domain in SLOW {
        assert_eq!(exhaust(&[&replica, member], domain, "old").await, 10, "{domain}");
        assert_eq!(exhaust(&[&replica, member], domain, "new").await, 14, "{domain}");
    }
    let plan = exhaust(&[&replica, second, third], "plan", "7").await + history.admitted("plan").len();
    println!("{plan} of a quota of 300 were admitted");
    assert!(plan <= 300);
}
