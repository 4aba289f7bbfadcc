//! Envoy sends its cluster's name as `:authority`, and that name need not be a host name.

use super::pod::{Pod, mount};
use crate::support::envoy::{Envoy, TENANT, with_actions};
use crate::support::redis::Redis;

#[tokio::test]
#[ignore = "long"]
async fn envoy_is_answered_under_any_cluster_name_and_header_table_size() {
    let (redis, root) = (Redis::start().await, tempfile::tempdir().unwrap());
    let limit = "{ key: tenant, rate_limit: { unit: year, requests_per_unit: 20 } }";
    mount(root.path(), &format!("domain: api\ndescriptors: [{limit}]"));
    let pod = Pod::start(&redis, &[("RUNTIME_ROOT", root.path().to_str().unwrap())]).await;
    // With a small table, Envoy evicts the name and sends it again.
    for (name, options) in [
        ("outbound|8081||ratelimit.default.svc.cluster.local", "use_oghttp2_codec: false"),
        ("outbound|8081|v1|ratelimit.default.svc.cluster.local", "use_oghttp2_codec: true"),
        ("extension/ratelimit/ratelimit", "use_oghttp2_codec: false, hpack_table_size: 200"),
        ("rate limit #2 [größer]", "use_oghttp2_codec: true, hpack_table_size: 0"),
    ] {
        let changes = [
            ("name: quorate", format!("name: '{name}'")),
            ("http2_protocol_options: {", format!("http2_protocol_options: {{ {options},")),
            ("timeout: 6s", "timeout: 8s".into()),
        ];
        let envoy = Envoy::start_with(pod.grpc, |config| {
            assert!(!config.contains("authority:") && changes.iter().all(|(old, _)| config.contains(old)));
            changes
                .iter()
                .fold(with_actions(&config, &[TENANT]), |config, (old, new)| config.replace(old, new))
        })
        .await;
        for request in 0..25 {
            let status = envoy.api().get_with("/", &[("x-tenant", options)]).await.unwrap().status;
            assert_eq!(status, if request < 20 { 200 } else { 429 }, "{name}, request {request}");
        }
    }
}
