//! `ShouldRateLimit`, health and reflection, with tonic's client.

use crate::limiter::{Limiter, policy};
use crate::{Fixture, client_builder};
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::RateLimitDescriptor;
use envoy_types::pb::envoy::extensions::common::ratelimit::v3::rate_limit_descriptor::{
    Entry, RateLimitOverride,
};
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::rate_limit::Unit as WireUnit;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::{Code, RateLimit};
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_service_client::RateLimitServiceClient;
use envoy_types::pb::envoy::service::ratelimit::v3::{RateLimitRequest, RateLimitResponse};
use envoy_types::pb::google::protobuf::UInt64Value;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper::{client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use proptest::prelude::*;
use quorate_config::LimitHeaders;
use quorate_quota::amount::Micros;
use quorate_quota::limit::{Limit, Unit};
use quorate_quota::policy::Policy;
use quorate_telemetry::Metrics;
use quorate_testing::HANG;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code as Grpc, Status};

const METHOD: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

impl Fixture {
    async fn channel(&self) -> Channel {
        let url = format!("http://{}", self.server.grpc());
        Endpoint::new(url).unwrap().timeout(HANG).connect().await.unwrap()
    }

    async fn should_rate_limit(&self, request: RateLimitRequest) -> Result<RateLimitResponse, Status> {
        let mut client = RateLimitServiceClient::new(self.channel().await);
        client.should_rate_limit(request).await.map(tonic::Response::into_inner)
    }
}

fn descriptor(entries: &[(&str, &str)]) -> RateLimitDescriptor {
    let entry = |(key, value): &(&str, &str)| Entry { key: (*key).into(), value: (*value).into() };
    RateLimitDescriptor { entries: entries.iter().map(entry).collect(), ..RateLimitDescriptor::default() }
}

fn hits(hits: u64, negative: bool) -> RateLimitDescriptor {
    let hits_addend = Some(UInt64Value { value: hits });
    RateLimitDescriptor { hits_addend, is_negative_hits: negative, ..descriptor(&[("tenant", "7")]) }
}

fn overridden(requests_per_unit: u32, unit: i32) -> RateLimitDescriptor {
    let limit = Some(RateLimitOverride { requests_per_unit, unit });
    RateLimitDescriptor { limit, ..descriptor(&[("tenant", "9")]) }
}

fn request(descriptors: Vec<RateLimitDescriptor>) -> RateLimitRequest {
    RateLimitRequest { domain: "api".into(), descriptors, hits_addend: 0 }
}

fn tenants(amount: u64, burst: u64) -> Policy {
    policy("tenants", &["tenant"], amount, Unit::Minute, burst)
}

fn remaining(response: &RateLimitResponse) -> u32 {
    response.statuses[0].limit_remaining
}

fn headers(response: &RateLimitResponse) -> Vec<(&str, &str)> {
    response.response_headers_to_add.iter().map(|h| (h.key.as_str(), h.value.as_str())).collect()
}

#[tokio::test]
async fn responses_carry_status_headers_and_metadata() {
    let front = Fixture::new(Limiter::new(vec![tenants(60, 2)])).await;
    let one = || request(vec![descriptor(&[("tenant", "7")])]);
    let answer = front.should_rate_limit(one()).await.unwrap();
    assert_eq!(answer.overall_code(), Code::Ok);
    let limit = RateLimit { name: "tenants".into(), requests_per_unit: 60, unit: WireUnit::Minute.into() };
    assert_eq!(answer.statuses[0].current_limit, Some(limit));
    assert_eq!(answer.statuses[0].code(), Code::Ok);
    assert_eq!(remaining(&answer), 1);
    let until_more = answer.statuses[0].duration_until_reset.unwrap();
    assert_eq!((until_more.seconds, until_more.nanos), (1, 0));
    assert_eq!(
        headers(&answer),
        [
            ("ratelimit-policy", "\"tenants\";q=60;w=60"),
            ("ratelimit", "\"tenants\";r=1;t=1;a=1;w=1"),
            ("x-ratelimit-limit", "60"),
            ("x-ratelimit-remaining", "1"),
            ("x-ratelimit-reset", "1"),
        ]
    );
    let fields = answer.dynamic_metadata.unwrap().fields;
    let mut keys: Vec<_> = fields.keys().map(String::as_str).collect();
    keys.sort_unstable();
    assert_eq!(keys, ["allowed", "mode", "policy", "reason", "remaining", "reset_ms"]);

    front.should_rate_limit(one()).await.unwrap();
    front.limiter.advance(Micros::millis(250));
    let denied = front.should_rate_limit(one()).await.unwrap();
    assert_eq!((denied.overall_code(), denied.statuses[0].code()), (Code::OverLimit, Code::OverLimit));
    let until_it_fits = denied.statuses[0].duration_until_reset.unwrap();
    assert_eq!((until_it_fits.seconds, until_it_fits.nanos), (0, 750_000_000));
    assert!(headers(&denied).contains(&("retry-after", "1")));
    assert_eq!(denied.quota, None);
}

#[tokio::test]
async fn hits_addend_sets_the_cost() {
    let front = Fixture::new(Limiter::new(vec![tenants(0, 10)])).await;
    let after = async |request| remaining(&front.should_rate_limit(request).await.unwrap());
    let plain = || descriptor(&[("tenant", "7")]);
    assert_eq!(after(request(vec![plain()])).await, 9, "0 in the request is 1");
    assert_eq!(after(RateLimitRequest { hits_addend: 3, ..request(vec![plain()]) }).await, 6);
    let own = RateLimitRequest { hits_addend: 3, ..request(vec![hits(2, false)]) };
    assert_eq!(after(own).await, 4, "the descriptor's cost overrides the request's");
    for _ in 0..3 {
        assert_eq!(after(request(vec![hits(0, false)])).await, 4, "0 in a descriptor only checks");
    }
    assert_eq!(after(request(vec![hits(5, true)])).await, 9, "negative hits refund");
    assert_eq!(after(request(vec![hits(5, true)])).await, 10, "a refund stops at the capacity");
    let huge = front.should_rate_limit(request(vec![hits(u64::MAX, false)])).await.unwrap();
    assert_eq!((huge.overall_code(), remaining(&huge)), (Code::OverLimit, 10));
    assert_eq!(huge.statuses[0].duration_until_reset, None, "it never fits");
    assert!(headers(&huge).iter().all(|(name, _)| *name != "retry-after"));
}

/// A large cost cannot be rejected with an error, because Envoy would then admit the request.
#[tokio::test]
async fn the_largest_costs_are_charged_in_full() {
    let front = Fixture::new(Limiter::new(vec![tenants(0, 1 << 32)])).await;
    let three = front.should_rate_limit(request(vec![hits(3_000_000_000, false)])).await.unwrap();
    assert_eq!((three.overall_code(), remaining(&three)), (Code::Ok, 1_294_967_296));
    front.should_rate_limit(request(vec![hits(u64::MAX, true)])).await.unwrap();
    for more in [(1 << 32) + 1, u64::MAX] {
        let denied = front.should_rate_limit(request(vec![hits(more, false)])).await.unwrap();
        assert_eq!(denied.overall_code(), Code::OverLimit, "{more}");
    }
    let all = front.should_rate_limit(request(vec![hits(1 << 32, false)])).await.unwrap();
    assert_eq!((all.overall_code(), remaining(&all)), (Code::Ok, 0));
}

#[tokio::test]
async fn each_descriptor_gets_a_status() {
    let exports = policy("exports", &["tenant", "op"], 1, Unit::Hour, 1);
    let vip = Policy { limit: Limit::Unlimited, ..policy("vip", &["vip"], 1, Unit::Second, 1) };
    let front = Fixture::new(Limiter::new(vec![tenants(60, 10), exports, vip])).await;
    let all = || {
        request(vec![
            descriptor(&[("nobody", "1")]),
            descriptor(&[("tenant", "7"), ("op", "export")]),
            descriptor(&[("vip", "1")]),
            descriptor(&[("tenant", "7")]),
        ])
    };
    let seen = |response: &RateLimitResponse| {
        let status =
            |s: &envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::DescriptorStatus| {
                (s.code(), s.current_limit.as_ref().map(|l| l.name.clone()), s.limit_remaining)
            };
        response.statuses.iter().map(status).collect::<Vec<_>>()
    };
    let (exports, tenants) = (Some("exports".to_owned()), Some("tenants".to_owned()));
    let first = front.should_rate_limit(all()).await.unwrap();
    assert_eq!(
        seen(&first),
        [
            (Code::Ok, None, 0),
            (Code::Ok, exports.clone(), 0),
            (Code::Ok, None, u32::MAX),
            (Code::Ok, tenants.clone(), 9),
        ]
    );
    let second = front.should_rate_limit(all()).await.unwrap();
    assert_eq!(second.overall_code(), Code::OverLimit);
    assert_eq!(
        seen(&second),
        [
            (Code::Ok, None, 0),
            (Code::OverLimit, exports, 0),
            (Code::Ok, None, u32::MAX),
            (Code::Ok, tenants, 9),
        ]
    );
}

/// This holds even with `unmatched: deny`.
#[tokio::test]
async fn an_exempt_request_has_a_status_for_each_descriptor() {
    let preflights =
        Policy { limit: Limit::Exempt, ..policy("preflights", &["preflight"], 1, Unit::Second, 1) };
    let front = Fixture::new(Limiter::with_unmatched(vec![tenants(1, 1), preflights], false)).await;
    let (tenant, preflight) = (descriptor(&[("tenant", "7")]), descriptor(&[("preflight", "1")]));
    for _ in 0..3 {
        let all = vec![tenant.clone(), descriptor(&[("nobody", "1")]), preflight.clone()];
        let answer = front.should_rate_limit(request(all)).await.unwrap();
        let statuses =
            answer.statuses.iter().map(|s| (s.code(), s.limit_remaining, s.current_limit.is_some()));
        assert_eq!(statuses.collect::<Vec<_>>(), [(Code::Ok, u32::MAX, false); 3]);
        assert_eq!((answer.overall_code(), headers(&answer)), (Code::Ok, vec![]));
    }
    let mut codes = Vec::new();
    for _ in 0..2 {
        codes.push(front.should_rate_limit(request(vec![tenant.clone()])).await.unwrap().overall_code());
    }
    assert_eq!(codes, [Code::Ok, Code::OverLimit], "the tenant has its whole burst");
}

#[tokio::test]
async fn unmatched_requests_follow_the_setting() {
    for (allow, code) in [(true, Code::Ok), (false, Code::OverLimit)] {
        let front = Fixture::new(Limiter::with_unmatched(vec![tenants(1, 1)], allow)).await;
        let answer = front.should_rate_limit(request(vec![descriptor(&[("nobody", "")])])).await.unwrap();
        assert_eq!((answer.overall_code(), answer.statuses[0].code()), (code, code));
        assert_eq!((remaining(&answer), answer.statuses[0].current_limit.clone()), (0, None));
        assert_eq!(answer.response_headers_to_add, []);
    }
}

#[tokio::test]
async fn overrides_apply_and_large_limits_saturate() {
    let large = 1 << 32;
    let front = Fixture::new(Limiter::new(vec![tenants(large, large)])).await;
    let answer = front.should_rate_limit(request(vec![hits(0, false)])).await.unwrap();
    assert_eq!(answer.statuses[0].current_limit.as_ref().unwrap().requests_per_unit, u32::MAX);
    assert_eq!(remaining(&answer), u32::MAX);

    for (unit, wire) in [(1, WireUnit::Second), (4, WireUnit::Day), (5, WireUnit::Month), (6, WireUnit::Year)]
    {
        let answer = front.should_rate_limit(request(vec![overridden(3, unit)])).await.unwrap();
        let limit = answer.statuses[0].current_limit.clone().unwrap();
        assert_eq!((limit.requests_per_unit, limit.unit()), (3, wire));
    }
    for unit in [0, 7, 99, -1] {
        let status = front.should_rate_limit(request(vec![overridden(3, unit)])).await.unwrap_err();
        assert_eq!(status.code(), Grpc::InvalidArgument);
        assert!(status.message().starts_with("descriptors[0].limit.unit"), "{status:?}");
    }
}

#[tokio::test]
async fn the_denial_of_an_oversized_request_stays_small() {
    let front = Fixture::new(Limiter::new(vec![tenants(1, 1)])).await;
    let response = front.should_rate_limit(request(vec![descriptor(&[]); 50_000])).await.unwrap();
    assert_eq!((response.overall_code(), response.statuses.len()), (Code::OverLimit, 1_024));
}

#[tokio::test]
async fn errors_name_the_invalid_field() {
    let front = Fixture::new(Limiter::new(vec![tenants(1, 1)])).await;
    let fine = descriptor(&[("tenant", "7")]);
    let cases = [
        (RateLimitRequest { domain: String::new(), ..request(vec![fine]) }, "domain"),
        (request(vec![]), "descriptors is empty"),
        (request(vec![descriptor(&[("a", "b"), ("", "c")])]), "descriptors[0].entries[1].key"),
    ];
    for (request, place) in cases {
        let status = front.should_rate_limit(request).await.unwrap_err();
        assert_eq!(status.code(), Grpc::InvalidArgument);
        assert!(status.message().starts_with(place), "{status:?}");
    }
    assert!(
        front.should_rate_limit(request(vec![descriptor(&[("tenant", "")])])).await.is_ok(),
        "a value may be empty"
    );
}

/// `on_store_failure: deny` must hold even behind an Envoy that admits requests after gRPC errors.
#[tokio::test]
async fn a_store_outage_is_over_limit_with_a_reason() {
    let front = Fixture::new(Limiter::new(vec![tenants(1, 5)])).await;
    front.limiter.set_store_down(true);
    let answer = front.should_rate_limit(request(vec![descriptor(&[("tenant", "7")])])).await.unwrap();
    assert_eq!(answer.overall_code(), Code::OverLimit);
    assert!(headers(&answer).contains(&("x-ratelimit-reason", "store_unavailable")));
    assert!(headers(&answer).contains(&("retry-after", "1")));
}

#[tokio::test(start_paused = true)]
async fn the_response_arrives_before_the_callers_deadline() {
    let limiter = Limiter::new(vec![Policy { domain: "gated".into(), ..tenants(1, 1) }]);
    let ([_, fields], metrics) = (LimitHeaders::default().choices(), Arc::new(Metrics::new("test")));
    let service = quorate_server::grpc::Grpc::new(limiter.clone(), Routes::default(), fields, HANG, metrics);
    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let serving = server::conn::http2::Builder::new(TokioExecutor::new());
    tokio::spawn(serving.serve_connection(TokioIo::new(theirs), service));
    // tonic's client would enforce the deadline itself.
    let (mut sender, connection) =
        client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(ours)).await.unwrap();
    tokio::spawn(connection);

    let message =
        RateLimitRequest { domain: "gated".into(), ..request(vec![descriptor(&[("tenant", "7")])]) };
    let body = Full::<Bytes>::from(frame(&prost::Message::encode_to_vec(&message)));
    let call = hyper::Request::post(format!("http://here{METHOD}")).header("grpc-timeout", "1S");
    let call = call.header("content-type", "application/grpc").body(body).unwrap();
    let began = Instant::now();
    let answer = sender.send_request(call).await.unwrap().collect().await.unwrap().to_bytes();
    let answer: RateLimitResponse = prost::Message::decode(&answer[5..]).unwrap();
    assert_eq!(answer.overall_code(), Code::Ok, "the limiter decides at its deadline");
    assert_eq!(limiter.deadlines(), [Some(Duration::from_millis(950))]);
    assert_eq!(began.elapsed(), Duration::from_millis(950));
}

#[tokio::test]
async fn health_follows_readiness() {
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    let front = Fixture::new(Limiter::new(vec![])).await;
    let mut client = HealthClient::new(front.channel().await);
    let service = "envoy.service.ratelimit.v3.RateLimitService";
    for service in ["", service] {
        let request = HealthCheckRequest { service: service.into() };
        let answer = client.check(request).await.unwrap().into_inner();
        assert_eq!(answer.status(), ServingStatus::Serving);
    }
    let mut watch = client.watch(HealthCheckRequest { service: service.into() }).await.unwrap().into_inner();
    assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    front.ready.send_replace(false);
    assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
    front.ready.send_replace(true);
    assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    let unknown = client.check(HealthCheckRequest { service: "nobody".into() }).await.unwrap_err();
    assert_eq!(unknown.code(), Grpc::NotFound);
}

#[tokio::test]
async fn reflection_describes_the_service() {
    use prost_types::FileDescriptorProto;
    use tonic_reflection::pb::v1::ServerReflectionRequest;
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
    let front = Fixture::new(Limiter::new(vec![])).await;
    let mut client = ServerReflectionClient::new(front.channel().await);
    let mut ask = async |message_request| {
        let request = ServerReflectionRequest { host: String::new(), message_request: Some(message_request) };
        let mut answers =
            client.server_reflection_info(futures::stream::iter([request])).await.unwrap().into_inner();
        answers.message().await.unwrap().unwrap().message_response.unwrap()
    };
    let MessageResponse::ListServicesResponse(list) = ask(MessageRequest::ListServices(String::new())).await
    else {
        panic!("a list");
    };
    let names: Vec<_> = list.service.iter().map(|s| s.name.as_str()).collect();
    for name in ["envoy.service.ratelimit.v3.RateLimitService", "grpc.health.v1.Health"] {
        assert!(names.contains(&name), "{names:?}");
    }

    // Follow the imports as a tool does: every type that is named must be in a file that is served.
    let symbol = MessageRequest::FileContainingSymbol("envoy.service.ratelimit.v3.RateLimitService".into());
    let (mut pending, mut files) = (vec![symbol], Vec::<FileDescriptorProto>::new());
    while let Some(next) = pending.pop() {
        let MessageResponse::FileDescriptorResponse(answer) = ask(next).await else { panic!("a file") };
        for bytes in answer.file_descriptor_proto {
            let file: FileDescriptorProto = decode(&bytes);
            if files.iter().all(|f| f.name != file.name) {
                pending.extend(file.dependency.iter().cloned().map(MessageRequest::FileByFilename));
                files.push(file);
            }
        }
    }
    let mut known = Vec::new();
    for file in &files {
        let package = format!(".{}", file.package());
        known.extend(file.enum_type.iter().map(|e| format!("{package}.{}", e.name())));
        for message in &file.message_type {
            names_in(message, &package, &mut known);
        }
    }
    let mut named = Vec::new();
    for file in &files {
        file.message_type.iter().for_each(|m| types_in(m, &mut named));
        named.extend(file.service.iter().flat_map(|s| &s.method).map(|m| m.output_type().to_owned()));
    }
    assert!(named.len() > 20);
    for name in named {
        assert!(known.contains(&name), "{name} is not in {known:?}");
    }
}

fn decode(bytes: &[u8]) -> prost_types::FileDescriptorProto {
    prost::Message::decode(bytes).unwrap()
}

fn names_in(message: &prost_types::DescriptorProto, outer: &str, names: &mut Vec<String>) {
    let name = format!("{outer}.{}", message.name());
    names.extend(message.enum_type.iter().map(|e| format!("{name}.{}", e.name())));
    message.nested_type.iter().for_each(|inner| names_in(inner, &name, names));
    names.push(name);
}

fn types_in(message: &prost_types::DescriptorProto, types: &mut Vec<String>) {
    types.extend(message.field.iter().filter_map(|f| f.type_name.clone()));
    message.nested_type.iter().for_each(|inner| types_in(inner, types));
}

fn method(front: &Fixture) -> String {
    format!("http://{}{METHOD}", front.server.grpc())
}

/// A plain HTTP/2 client that sends gRPC's headers.
fn h2_client() -> reqwest::Client {
    let headers = [("content-type", "application/grpc"), ("te", "trailers")];
    let headers = headers.map(|(k, v)| (k.parse().unwrap(), v.parse().unwrap())).into_iter().collect();
    client_builder().http2_prior_knowledge().default_headers(headers).build().unwrap()
}

fn frame(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[0], &length[..], message].concat()
}

#[test]
fn arbitrary_bytes_get_a_response_and_do_no_harm() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let front = runtime.block_on(Fixture::new(Limiter::new(vec![tenants(1, 1)])));
    let (client, url) = (h2_client(), method(&front));
    let framed = prop::collection::vec(any::<u8>(), 0..100).prop_map(|message| frame(&message));
    let bytes = prop_oneof![prop::collection::vec(any::<u8>(), 0..100), framed];
    proptest!(ProptestConfig::with_cases(300), |(body in bytes)| {
        runtime.block_on(async {
            let answer = client.post(&url).body(body).send().await.unwrap();
            assert_eq!(answer.status().as_u16(), 200);
            let _ = answer.bytes().await.unwrap();
        });
    });
    let fine = front.should_rate_limit(request(vec![descriptor(&[("tenant", "7")])]));
    assert_eq!(runtime.block_on(fine).unwrap().overall_code(), Code::Ok);
}
