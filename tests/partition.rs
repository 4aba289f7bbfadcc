//! The real daemon keeps one quota in three regions while one of them is cut off.
//!
//! `quorate dev` needs no Redis, so `cargo test` runs this. `tests/it` has the tests with real peers.

#[allow(dead_code, reason = "this test needs only a part of the client")]
#[path = "it/support/client.rs"]
mod client;

use client::{Api, check_body};
use quorate_testing::ports::free_ports;
use quorate_testing::process::Process;
use quorate_testing::{HANG, eventually, hold};
use serde_json::Value;
use std::cell::Cell;
use std::net::Ipv4Addr;
use std::process::Command;

const POLICIES: &str = "
policies:
  - name: plan
    domain: api
    match: [{ key: tenant }]
    limit: { quota: 90, per: 366d }
    mode: strict
    on_partition: reserve
    reserve: 30%
";
const QUOTA: u32 = 90;
/// Each region's part of the reserve.
const RESERVE: u32 = 9;

/// The caller's own count for one tenant.
#[derive(Default)]
struct Ledger {
    admitted: Cell<u32>,
    /// Requests without a decision, which may have been charged. Only a stalled machine has any.
    undecided: Cell<u32>,
}

impl Ledger {
    /// Sends one request, and returns the reason in its answer.
    async fn ask(&self, region: &Api) -> String {
        match region.post("/v1/check", &check_body("api", &[("tenant", "acme")], 1)).await {
            Ok(answer) if [200, 429].contains(&answer.status) => {
                self.admitted.update(|count| count + u32::from(answer.status == 200));
                answer.reason()
            }
            other => {
                self.undecided.update(|count| count + 1);
                format!("{other:?}")
            }
        }
    }

    /// Asks these regions in turn until the tenant has spent `total`.
    async fn spend_up_to(&self, total: u32, regions: &[Api]) {
        eventually(&format!("{total} requests pass"), HANG, || async {
            let mut reasons = Vec::new();
            for region in regions {
                reasons.push(self.ask(region).await);
            }
            let spent = self.admitted.get() + self.undecided.get();
            hold(spent >= total, || format!("{spent} have, and the last answers were {reasons:?}"))
        })
        .await;
    }

    async fn is_denied(&self, region: &Api, reason: &str) {
        eventually(&format!("{} denies with {reason}", region.url()), HANG, || async {
            let given = self.ask(region).await;
            hold(given == reason, || given)
        })
        .await;
    }
}

#[tokio::test]
async fn three_regions_admit_exactly_one_quota_through_a_partition() {
    let (base, folder) = (free_ports(30), tempfile::tempdir().expect("a folder"));
    std::fs::write(folder.path().join("policies.yaml"), POLICIES).expect("a file");
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["dev", "--json", "--policies", "policies.yaml", "--data-dir", "data", "--base-port"]);
    let dev = Process::start("dev", folder.path(), command.arg(base.to_string()).current_dir(&folder));
    eventually("dev is ready", HANG, || async { hold(dev.log().contains("\"regions\""), || dev.log()) })
        .await;
    let listener = |offset: u16| Api::new((Ipv4Addr::LOCALHOST, base + offset).into());
    let (regions, network) = ([0, 10, 20].map(listener), listener(9));
    let (us_east, majority) = regions.split_at(1);
    let set_links = async |path| {
        assert_eq!(network.post(path, &Value::Null).await.expect("an answer").status, 200);
    };
    let ledger = Ledger::default();

    // Alone, a region serves its reserve and no more. It does not blame the tenant for that.
    set_links("/cut/us-east").await;
    ledger.spend_up_to(RESERVE, us_east).await;
    ledger.is_denied(&us_east[0], "no_lease").await;
    assert!(ledger.admitted.get() <= RESERVE, "us-east admitted {}", ledger.admitted.get());

    // The other two have a majority, so they lease more than their reserves.
    ledger.spend_up_to(QUOTA / 2, majority).await;

    // Once it is back, us-east leases too, and nothing of the quota is lost.
    set_links("/join/us-east").await;
    ledger.spend_up_to(QUOTA / 2 + RESERVE, us_east).await;
    ledger.spend_up_to(QUOTA, &regions).await;
    for region in &regions {
        ledger.is_denied(region, "over_limit").await;
    }
    assert!(ledger.admitted.get() <= QUOTA, "the regions admitted {}", ledger.admitted.get());
}
