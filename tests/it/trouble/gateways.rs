//! Alerts about gateways that differ or cannot be followed.

use super::observe::command;
use super::prometheus::Prometheus;
use crate::gateway::pod::mount;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::tools::file;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_partial_rollout_and_a_broken_limit_raise_tickets() {
    let (root, limits) =
        (tempfile::tempdir().expect("a folder"), file("deploy/gateways/service/limits.yaml"));
    let give = |region: usize, limits: &str| mount(&root.path().join(REGIONS[region]), limits);
    (0..3).for_each(|region| give(region, &limits));
    let more = format!("policies: {{ envoy_ratelimit: {}/$REGION/config }}\n", root.path().display());
    let cluster = Cluster::start_with(Plan { env: Plan::patient(), ..Plan::default() }, &more).await;
    let prometheus = Prometheus::start(&cluster.daemons).await;
    let alerts = ["QuorateGatewayFailing", "QuorateGatewaysDiffer"];

    let raised = limits.replace(": 5", ": 9");
    give(0, &raised);
    give(1, &raised.replace("unit: day", "unit: dya"));
    prometheus.fires(&alerts).await;
    let (_, status) = command(&cluster.daemons[1], &["status"]).await;
    assert!(["FAILING", "dya", "DIFFERS"].iter().all(|word| status.contains(word)), "{status}");
    (1..3).for_each(|region| give(region, &raised));
    prometheus.is_quiet(&alerts).await;

    // An operator's changes leave the gateway's policies alone.
    let (_, before) = command(&cluster.daemons[0], &["policies", "show"]).await;
    let own = root.path().join("own.yaml").display().to_string();
    for text in [&before, "policies: []"] {
        std::fs::write(&own, text).expect("a file");
        for arguments in
            [["policies", "diff", &own], ["policies", "apply", &own], ["policies", "rollback", "2"]]
        {
            let (code, output) = command(&cluster.daemons[0], &arguments).await;
            assert_eq!(code, Some(0), "{arguments:?}: {output}");
            assert_eq!(command(&cluster.daemons[0], &["policies", "show"]).await.1, before);
        }
    }
}
