//! Three regions follow their gateways over xDS, with a real Envoy and steady load in front of one.

use super::pod::SOON;
use super::resources::{LISTENER, ROUTE, ai_gateway, envoy_gateway};
use super::xds::ManagementServer;
use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, quorate};
use crate::support::envoy::{Envoy, TENANT, with_actions};
use crate::support::{eventually, hold};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const OUTAGE: Duration = Duration::from_secs(60);

/// Sends the descriptors of Envoy Gateway, and answers 500 to a request without a decision.
fn as_envoy_gateway(config: String) -> String {
    let route = format!("{{ generic_key: {{ descriptor_key: '{ROUTE}', descriptor_value: '{ROUTE}' }} }}");
    with_actions(&config, &[&route, TENANT])
        .replace("domain: api", &format!("domain: {LISTENER}"))
        .replace("descriptor_key: tenant", "descriptor_key: rule-0-match-0")
        .replace("failure_mode_deny: false", "failure_mode_deny: true")
        .replace("timeout: 6s", "timeout: 8s")
        .replace("- timeout: 1s", "- timeout: 8s")
}

/// Counts the admitted requests of one tenant. Ends only if a request gets no decision.
async fn load(envoy: Api, admitted: Arc<AtomicU32>) {
    loop {
        let answer = envoy.get_with("/", &[("x-tenant", "a")]).await.unwrap();
        assert!([200, 429].contains(&answer.status), "{answer:?}");
        admitted.fetch_add((answer.status == 200).into(), Ordering::Relaxed);
        sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until the regions have these numbers of differences, and returns the policies' version.
async fn differences(daemon: &Daemon, expected: [u64; 3]) -> u64 {
    eventually("the gateways differ as expected", SOON, || async {
        let state = daemon.state().await?;
        let found = state["gateways"].as_array().unwrap().iter().map(|g| g["differences"].as_u64().unwrap());
        hold(found.eq(expected), || format!("{expected:?}: {}", state["gateways"]))?;
        Ok(state["policies_version"].as_u64().unwrap())
    })
    .await
}

async fn status_says(daemon: &Daemon, text: &str) {
    eventually(text, SOON, || async {
        let status =
            String::from_utf8(quorate(&["status", "--admin", &daemon.admin().url()]).await.stdout).unwrap();
        hold(status.contains(text), || status.clone())
    })
    .await;
}

#[tokio::test]
#[ignore = "long"]
async fn three_regions_follow_changes_errors_and_an_outage_of_their_gateways() {
    let mut server = ManagementServer::start(None).await;
    // So many limits travel between the regions compressed.
    let configs = |amount| [envoy_gateway(&[&[amount], &[1; 250][..]].concat()), ai_gateway(4, 10)];
    for region in REGIONS {
        server.set(region, &configs(10));
    }
    let more = format!("policies: {{ xds: {{ url: '{}', node: $REGION }} }}\n", server.address);
    let mut cluster = Cluster::start_with(Plan { env: Plan::patient(), ..Plan::default() }, &more).await;
    let first = differences(&cluster.daemons[0], [0, 0, 0]).await;
    assert_eq!(first, 2, "three equal configurations are one change");
    let envoy = Envoy::start_with(cluster.daemons[0].grpc_address(), as_envoy_gateway).await;
    let admitted = Arc::new(AtomicU32::new(0));
    let load = tokio::spawn(load(envoy.api(), Arc::clone(&admitted)));
    let reaches = async |count| {
        eventually("requests are admitted", SOON, || async {
            let now = admitted.load(Ordering::Relaxed);
            hold(now >= count, || format!("{now} of {count}")).map(|()| now)
        })
        .await
    };
    assert_eq!(reaches(10).await, 10);

    // The gateways go away. A daemon restarts meanwhile, and still has the limit and its count.
    server.kill().await;
    let back_at = Instant::now() + OUTAGE;
    status_says(&cluster.daemons[0], "FAILING: disconnected").await;
    cluster.daemons[2].upgrade().await;
    let spent: &[_] = &[(ROUTE, ROUTE), ("rule-0-match-0", "a")];
    assert_eq!(cluster.daemons[2].api().check_descriptors(LISTENER, &[spent], 1).await.status, 429);
    let here = &cluster.daemons[0];
    let shown = here.admin().get("/v1/policies").await.unwrap().text;
    let refused =
        here.admin().put_yaml("/v1/policies", &shown.replace("quota: 10", "quota: 99")).await.unwrap();
    assert!(refused.status >= 400 && refused.text.contains(&server.address.to_string()), "{refused:?}");
    sleep_until(back_at).await;
    assert_eq!(reaches(10).await, 10);

    // They return with version 1 again. One after the other raises the limit.
    server.up().await;
    server.push(REGIONS[1], &configs(15)).await.unwrap();
    for region in [REGIONS[0], REGIONS[2]] {
        server.push(region, &configs(10)).await.unwrap();
    }
    differences(here, [1, 0, 1]).await;
    status_says(here, "DIFFERS in default/eg/http.httproute/default/shop").await;
    for (region, left) in [(0, [0, 0, 1]), (2, [0, 0, 0])] {
        server.push(REGIONS[region], &configs(15)).await.unwrap();
        assert_eq!(differences(here, left).await, first + 1, "nothing flaps");
    }

    // A broken version is refused with its place, and changes nothing.
    let (mut broken, broken_at) = (envoy_gateway(&[99]), Instant::now());
    broken.descriptors[0].descriptors[0].rate_limit.as_mut().unwrap().unit = 0;
    let reason = server.push(REGIONS[0], &[broken]).await.unwrap_err();
    assert!(
        reason.contains("`default/eg/http`.descriptors[0].descriptors[0]: `rate_limit.unit`"),
        "{reason}"
    );
    status_says(here, "FAILING: refused version 3").await;

    // The limit goes when the last gateway drops it.
    for (region, left) in [(1, [0, 251, 0]), (2, [0, 251, 251]), (0, [0, 0, 0])] {
        assert_eq!(reaches(15).await, 15);
        server.push(REGIONS[region], &[ai_gateway(4, 10)]).await.unwrap();
        differences(here, left).await;
    }
    reaches(30).await;
    assert_eq!(differences(here, [0, 0, 0]).await, first + 2);
    assert!(server.refusals() as u64 <= broken_at.elapsed().as_secs() + 3, "refusals are paced");
    assert!(!load.is_finished(), "every request got a decision");
    load.abort();
}
