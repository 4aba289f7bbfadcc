//! A pod's statistics have the names that envoyproxy/ratelimit gives them.

use super::pod::{Pod, mount};
use crate::support::client::{Grpc, descriptor, rls_request};
use crate::support::redis::Redis;

const LIMITS: &str = "
domain: d
descriptors:
  - { key: net, value: 10.0.0.0/8, rate_limit: &two { unit: year, requests_per_unit: 2 } }
  - { key: team, descriptors: [{ key: user, detailed_metric: true, rate_limit: *two }] }
  - { key: route, value: /a*, value_to_metric: true, descriptors: [{ key: ip, rate_limit: *two }] }
  - key: file
    value: tmp*
    share_threshold: true
    descriptors: [{ key: ip, detailed_metric: true, shadow_mode: true, rate_limit: *two }]
";

#[tokio::test]
#[ignore = "long"]
async fn statistics_name_the_values_that_the_configuration_asks_for() {
    let (redis, root) = (Redis::start().await, tempfile::tempdir().unwrap());
    mount(root.path(), LIMITS);
    let pod = Pod::start(&redis, &[("RUNTIME_ROOT", root.path().to_str().unwrap())]).await;
    for descriptor in
        ["net=10.0.0.0/8", "team=x,user=a", "route=/ab,ip=1", "file=tmp1,ip=192.0.2.1"].repeat(3)
    {
        pod.ask("d", descriptor).await;
    }
    let mut request = rls_request("d", vec![descriptor(&[("team", "x"), ("user", "\"\\:1|c\n")])]);
    request.hits_addend = 2;
    Grpc::connect(&format!("http://{}", pod.grpc)).await.ask(request).await.unwrap();

    let stats = pod.debug.get("/stats").await.unwrap().text;
    for line in [
        "net_10_0_0_0/8.total_hits: 3",
        "team_x.user_a.within_limit: 2",
        "team_x.user_a.over_limit: 1",
        r#"team_x.user_"\_1_c_.total_hits: 2"#,
        "team.user.total_hits: 0",
        "route_/ab.ip.total_hits: 3",
        "file_tmp*.ip_192_0_2_1.shadow_mode: 1",
    ] {
        assert!(stats.contains(&format!("ratelimit.service.rate_limit.d.{line}\n")), "{line} in\n{stats}");
    }
    let metrics = pod.debug.get("/metrics").await.unwrap().text;
    for line in [
        r#"total_hits{domain="d",key1="net_10_0_0_0/8"} 3"#,
        r#"over_limit{domain="d",key1="team_x",key2="user_a"} 1"#,
        r#"within_limit{domain="d",key1="team_x",key2="user_\"\\_1_c_"} 2"#,
    ] {
        assert!(
            metrics.contains(&format!("\nratelimit_service_rate_limit_{line}\n")),
            "{line} in\n{metrics}"
        );
    }
}
