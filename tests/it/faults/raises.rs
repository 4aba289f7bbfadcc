//! A raised quota takes effect in its running window, and a new mode in the next one.

use super::fixture::one_policy;
use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::quorate;
use crate::support::{eventually, hold};
use serde_json::{Value, json};
use std::time::Duration;

fn yearly(quota: u32, rest: &str) -> String {
    one_policy(&format!("{{ quota: {quota}, per: year }}"), rest)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_trial_quota_is_raised_and_enforced_in_one_change() {
    let policies = yearly(100, "mode: strict, shadow: true");
    let cluster = Cluster::start(Plan { policies, ..Plan::default() }).await;
    let (api, admin) = (cluster.daemons[0].api(), cluster.daemons[0].admin());
    let raised = yearly(1_000, "mode: strict, on_partition: reserve");
    eventually("every member supports the raise", Duration::from_secs(30), || async {
        let plan = admin.put_yaml("/v1/policies?dry_run=1", &raised).await?;
        hold(plan.status == 200 && plan.json()["warnings"].is_null(), || plan.text.clone())
    })
    .await;
    assert_eq!(admin.put_yaml("/v1/policies", &raised).await.unwrap().status, 200);
    eventually("the raise is in force", Duration::from_secs(30), || async {
        let answer = api.check("api", &[("tenant", "idle")], 0).await;
        hold(answer.remaining() >= 950, || answer.text.clone())
    })
    .await;
    assert_eq!(api.check("api", &[("tenant", "new")], 900).await.status, 200);
    assert_eq!(api.check("api", &[("tenant", "new")], 101).await.status, 429);

    // The running window keeps its pool.
    let (folder, url) = (tempfile::tempdir().unwrap(), admin.url());
    let file = folder.path().join("policies.yaml");
    std::fs::write(&file, yearly(2_000, "mode: split")).unwrap();
    for (command, code) in [("diff", 1), ("apply", 0)] {
        let output = quorate(&["policies", command, file.to_str().unwrap(), "--json", "--admin", &url]).await;
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{said}");
        assert!(said.contains("warning: `p` stays strict with its former shares"), "{said}");
        assert!(said.contains("-01-01T00:00:00"), "{said}");
        let answer = serde_json::from_slice::<Value>(&output.stdout).unwrap();
        assert_eq!(
            (&answer["withheld"], &answer["layout_changes"][0]["mode"]),
            (&Value::Null, &json!("strict"))
        );
    }
    eventually("the second raise is in force", Duration::from_secs(30), || async {
        let answer = api.check("api", &[("tenant", "new")], 1_100).await;
        hold(answer.status == 200, || answer.text.clone())
    })
    .await;
    assert_eq!(api.check("api", &[("tenant", "new")], 1).await.status, 429);
    let status = quorate(&["status", "--admin", &url]).await;
    assert!(String::from_utf8_lossy(&status.stdout).contains("change   `p` stays strict"), "{status:?}");
    let restored = admin.post("/v1/policies/rollback/2", &json!({})).await.unwrap().json();
    assert_eq!((&restored["version"], &restored["withheld"]), (&json!(4), &Value::Null));
}
