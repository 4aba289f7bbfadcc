//! The real daemon keeps one quota in three regions while one of them is cut off.
//!
//! `quorate dev` needs no Redis, so `cargo test` runs this. `tests/it` has the tests with real peers.

use quorate_testing::ports::free_ports;
use quorate_testing::process::Process;
use quorate_testing::{HANG, eventually, hold};
use serde_json::Value;
use std::cell::Cell;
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
const REQUEST: &str = r#"{"domain": "api", "attributes": {"tenant": "acme"}}"#;
const QUOTA: u32 = 90;
/// Each region's part of the reserve.
const RESERVE: u32 = 9;

// Each listener's distance from the base port.
const US_EAST: u16 = 0;
const EU_WEST: u16 = 10;
const AP_SOUTH: u16 = 20;
const NETWORK: u16 = 9;

/// Calls `dev` as one tenant, and keeps its own count.
struct Caller {
    http: reqwest::Client,
    base_port: u16,
    admitted: Cell<u32>,
    /// Requests that timed out in the daemon, and may have been charged. Only a stalled machine has any.
    undecided: Cell<u32>,
}

impl Caller {
    fn new(base_port: u16) -> Self {
        let no_tls = quorate_os::tls::client(None).expect("a configuration");
        let http = reqwest::Client::builder().no_proxy().tls_backend_preconfigured(no_tls).timeout(HANG);
        let http = http.build().expect("a client");
        Self { http, base_port, admitted: Cell::new(0), undecided: Cell::new(0) }
    }

    async fn post(&self, listener: u16, path: &str) -> (u16, String) {
        let url = format!("http://127.0.0.1:{}{path}", self.base_port + listener);
        let answer = self.http.post(url).body(REQUEST).send().await.expect("an answer");
        (answer.status().as_u16(), answer.text().await.expect("a body"))
    }

    /// Sends one request, and returns the reason in its answer.
    async fn ask(&self, region: u16) -> String {
        let (status, body) = self.post(region, "/v1/check").await;
        match status {
            200 => self.admitted.update(|count| count + 1),
            429 => {}
            503 | 504 => self.undecided.update(|count| count + 1),
            _ => panic!("{status}: {body}"),
        }
        let answer: Value = serde_json::from_str(&body).expect("JSON");
        answer["limits"][0]["reason"].as_str().map_or(body, str::to_owned)
    }

    /// Asks these regions in turn until the tenant has spent `total`.
    async fn spend_up_to(&self, total: u32, regions: &[u16]) {
        eventually(&format!("{total} requests pass"), HANG, || async {
            let mut reasons = Vec::new();
            for region in regions {
                reasons.push(self.ask(*region).await);
            }
            let spent = self.admitted.get() + self.undecided.get();
            hold(spent >= total, || format!("{spent} have, and the last answers were {reasons:?}"))
        })
        .await;
    }

    async fn is_denied(&self, region: u16, reason: &str) {
        eventually(&format!("a denial with {reason}"), HANG, || async {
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
    let caller = Caller::new(base);

    // Alone, a region serves its reserve and no more. It does not blame the tenant for that.
    assert_eq!(caller.post(NETWORK, "/cut/us-east").await.0, 200);
    caller.spend_up_to(RESERVE, &[US_EAST]).await;
    caller.is_denied(US_EAST, "no_lease").await;
    assert!(caller.admitted.get() <= RESERVE, "us-east admitted {}", caller.admitted.get());

    // The other two have a majority, so they lease more than their reserves.
    caller.spend_up_to(QUOTA / 2, &[EU_WEST, AP_SOUTH]).await;

    // Once it is back, us-east leases too, and nothing of the quota is lost.
    assert_eq!(caller.post(NETWORK, "/join/us-east").await.0, 200);
    caller.spend_up_to(QUOTA / 2 + RESERVE, &[US_EAST]).await;
    caller.spend_up_to(QUOTA, &[US_EAST, EU_WEST, AP_SOUTH]).await;
    for region in [US_EAST, EU_WEST, AP_SOUTH] {
        caller.is_denied(region, "over_limit").await;
    }
    assert!(caller.admitted.get() <= QUOTA, "the regions admitted {}", caller.admitted.get());
}
