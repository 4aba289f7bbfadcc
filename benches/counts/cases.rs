//! The measured cases: the limiter alone, and the whole path from request bytes to response bytes, on both
//! stores.

use crate::leases;
use crate::support::redis::Redis;
use crate::wire::{Grpc, Http, http_request, message};
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code;
use quorate_config::policies;
use quorate_limiter::active::{ActivePolicies, ActivePolicy};
use quorate_limiter::calls::Call;
use quorate_limiter::new_buckets::NewBucketConfig;
use quorate_limiter::{Core, Decide as _, Limiter};
use quorate_quota::amount::Micros;
use quorate_quota::matching::{Descriptor, Request, Subject};
use quorate_quota::policy::{Mode, RegionName};
use quorate_server::{self as server, Listeners, Options, Server, listen};
use quorate_store::memory::MemoryStore;
use quorate_store::redis::{RedisConfig, RedisStore};
use quorate_store::{AnyStore, RegionStore as _};
use quorate_telemetry::Metrics;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Requests rotate through this many buckets.
const TENANTS: usize = 500;
/// Requests in flight in the concurrent case.
const AT_ONCE: usize = 16;
/// The policies that the cases match, and many that they do not.
const POLICIES: &str = r#"
policies:
  - { name: tenants, domain: api, match: [ { key: tenant } ], limit: { rate: 1000000/s, burst: 4000000000 }, mode: split }
  - { name: users, domain: api, match: [ { key: tenant }, { key: user } ], limit: { rate: 1000000/s, burst: 4000000000 }, mode: split }
  - { name: paths, domain: api, match: [ { key: path, value: "/v1/*" } ], limit: { rate: 1000000/s, burst: 4000000000 }, mode: split }
  - { name: none, domain: none, match: [ { key: tenant } ], limit: { rate: 1/day, burst: 1 }, mode: split }
  - { name: leased, domain: leased, match: [ { key: tenant } ], limit: { rate: 1000/s, burst: 1000000 }, mode: strict, reserve: 0% }
  - { name: allotted, domain: allotted, match: [ { key: tenant } ], limit: { quota: 1000000, per: year }, mode: strict, reserve: 0% }
"#;
const OTHERS: usize = 20;
const ROUTES: usize = 1_000;

/// One line of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    /// A descriptor becomes a verdict: match, take (memory), judge.
    Limiter,
    /// The same, denied.
    LimiterDenied,
    /// The same, denied by the store each time instead of the cache.
    LimiterUncached,
    /// A `strict` token bucket that its lease admits.
    LimiterLeased,
    /// A `strict` quota that its allotment admits.
    LimiterAllotted,
    /// Attributes that three policies match.
    LimiterThree,
    /// Envoy's service, from the caller's bytes to the answer's, in memory.
    GrpcMemory,
    /// The same, denied.
    GrpcDenied,
    /// `POST /v1/check`, in memory.
    HttpMemory,
    /// Envoy's service with Redis, one request at a time.
    GrpcRedis,
    /// Envoy's service with Redis, sixteen requests at a time.
    GrpcRedisBatch,
    /// Attributes that meet one policy with a route, which is the only one. The last release has no such
    /// case.
    OneRoute,
    /// The same among [`ROUTES`] policies.
    ManyRoutes,
    /// The same, if one policy has that many prices.
    ManyPrices,
}

impl Case {
    pub const ALL: [Self; 11] = [
        Self::Limiter,
        Self::LimiterDenied,
        Self::LimiterUncached,
        Self::LimiterLeased,
        Self::LimiterAllotted,
        Self::LimiterThree,
        Self::GrpcMemory,
        Self::GrpcDenied,
        Self::HttpMemory,
        Self::GrpcRedis,
        Self::GrpcRedisBatch,
    ];

    pub const OF_ROUTES: [Self; 3] = [Self::OneRoute, Self::ManyRoutes, Self::ManyPrices];

    pub fn name(self) -> &'static str {
        match self {
            Self::Limiter => "limiter",
            Self::LimiterDenied => "limiter_denied",
            Self::LimiterUncached => "limiter_uncached",
            Self::LimiterLeased => "limiter_leased",
            Self::LimiterAllotted => "limiter_allotted",
            Self::LimiterThree => "limiter_three",
            Self::GrpcMemory => "grpc_memory",
            Self::GrpcDenied => "grpc_denied",
            Self::HttpMemory => "http_memory",
            Self::GrpcRedis => "grpc_redis",
            Self::GrpcRedisBatch => "grpc_redis_batch",
            Self::OneRoute => "one_route",
            Self::ManyRoutes => "many_routes",
            Self::ManyPrices => "many_prices",
        }
    }

    /// Whether the count is the same on a busy machine. There, calls to Redis are batched differently, and
    /// cached denials expire after fewer requests.
    pub fn is_repeatable(self) -> bool {
        !self.has_redis() && !matches!(self, Self::LimiterDenied | Self::GrpcDenied)
    }

    /// The domain of a case that calls the limiter with a descriptor.
    fn domain(self) -> &'static str {
        match self {
            Self::LimiterDenied | Self::LimiterUncached => "none",
            Self::LimiterLeased => "leased",
            Self::LimiterAllotted => "allotted",
            _ => "api",
        }
    }

    fn has_redis(self) -> bool {
        matches!(self, Self::GrpcRedis | Self::GrpcRedisBatch)
    }
}

/// Makes the given number of decisions.
pub fn run(case: Case, decisions: u32) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let redis = if case.has_redis() { Some(Redis::start().await) } else { None };
        let (core, store) = region(redis.as_ref(), case).await;
        let decisions = usize::try_from(decisions).expect("a number of times");
        match case {
            Case::Limiter | Case::LimiterDenied | Case::LimiterUncached => {
                descriptors(case, &core, store, decisions).await;
            }
            Case::LimiterLeased | Case::LimiterAllotted => {
                leases::grant(&core, &store, case.domain(), &tenants()).await;
                descriptors(case, &core, store, decisions).await;
            }
            Case::LimiterThree => attributes(&Limiter::new(store, core), decisions).await,
            Case::OneRoute | Case::ManyRoutes | Case::ManyPrices => {
                routes(&Limiter::new(store, core), decisions).await;
            }
            Case::GrpcMemory
            | Case::GrpcDenied
            | Case::HttpMemory
            | Case::GrpcRedis
            | Case::GrpcRedisBatch => {
                let server = serve(core, store).await;
                let (http, grpc) = (server.http(), server.grpc());
                let client = tokio::task::spawn_blocking(move || match case {
                    Case::HttpMemory => ask_http(http, decisions),
                    Case::GrpcDenied => ask_denied(grpc, decisions),
                    Case::GrpcRedisBatch => ask_grpc(grpc, decisions, AT_ONCE),
                    _ => ask_grpc(grpc, decisions, 1),
                });
                client.await.expect("the client does not panic");
                server.drain().await;
            }
        }
    });
}

/// A region that has the `split` limits to itself, and shares the others with two more.
async fn region(redis: Option<&Redis>, case: Case) -> (Arc<Core>, AnyStore) {
    let store = match redis {
        None => AnyStore::Memory(memory()),
        Some(redis) => AnyStore::Redis(connect(redis)),
    };
    let mut sessions = store.session();
    let attached = sessions.wait_for(|state| state.session().is_some()).await.expect("the store is there");
    let session = attached.session().expect("it is attached");
    drop(attached);
    store.mark_full(session).await.expect("the store is new");
    let metrics = Arc::new(Metrics::new("here"));
    let mut text = POLICIES.to_owned() + &route_policies(case);
    for n in 0..OTHERS {
        text.push_str(&format!(
            "  - {{ name: other-{n}, domain: api, match: [ {{ key: plan, value: p{n} }}, {{ key: tenant }} ], limit: {{ rate: 10/s, burst: 20 }}, mode: split }}\n"
        ));
    }
    let policies = policies::parse(Path::new("counts"), &text, None).expect("good policies");
    let regions = ["here", "near", "far"].map(RegionName::from);
    let active = policies.into_iter().zip(1..).map(|(policy, id)| {
        let cut = policy.divide(if policy.mode == Mode::Split { &regions[..1] } else { &regions });
        let part = cut.as_ref().map_or_else(Default::default, |cut| cut.shares[0]);
        ActivePolicy::new(id, Arc::new(policy), cut.as_ref(), part, None, &metrics)
    });
    let active = ActivePolicies::new(1, active.collect(), true, &metrics);
    let core = Core::new(active, metrics, memory());
    // One second's allowance exceeds all requests of a run.
    let core = core.with_new_buckets(NewBucketConfig { per_second: 1_000_000, ..NewBucketConfig::default() });
    (Arc::new(core), store)
}

fn route_policies(case: Case) -> String {
    let rest = "domain: routes, match: [{ key: tenant }], limit: { rate: 1000000/s, burst: 4000000000 }, mode: split";
    let route =
        |n: usize| format!("{{ method: [POST, PUT], path: {{ route: '/v1/kind{}/{{id}}/op{n}' }} }}", n % 40);
    let policy = |n: usize| format!("  - {{ name: route-{n}, only: {}, {rest} }}\n", route(n));
    match case {
        Case::OneRoute => policy(0),
        Case::ManyRoutes => (0..ROUTES).rev().map(policy).collect(),
        Case::ManyPrices => {
            let prices =
                Vec::from_iter((0..ROUTES).rev().map(|n| format!("{{ for: {}, cost: 2 }}", route(n))));
            format!("  - {{ name: priced, prices: [{}], {rest} }}\n", prices.join(", "))
        }
        _ => String::new(),
    }
}

async fn routes(limiter: &Limiter<AnyStore>, decisions: usize) {
    for tenant in tenants().iter().cycle().take(decisions) {
        let attributes = [("method", "PUT"), ("path", "/v1/kind0/4711/op0"), ("tenant", tenant)];
        let request = Request { domain: "routes", subject: Subject::Attributes(&attributes), cost: 1 };
        let verdict = limiter.call(&request, Call::CHECK).await.expect("a good request").verdict;
        assert!(verdict.allowed && verdict.limits.len() == 1);
        assert!(std::hint::black_box(verdict.header_fields()).is_some());
    }
}

fn memory() -> MemoryStore {
    MemoryStore::monotonic(Micros::seconds(1_700_000_000))
}

fn connect(redis: &Redis) -> RedisStore {
    let (cluster, region) = ("counts".to_owned(), "here".to_owned());
    // Under valgrind everything takes fifty times as long.
    let config = RedisConfig {
        url: redis.url(),
        url_source: None,
        timeout: Duration::from_secs(10),
        cluster,
        region,
        tls: None,
        placement: Default::default(),
    };
    RedisStore::connect(&config).expect("a good address")
}

async fn serve(core: Arc<Core>, store: AnyStore) -> Server {
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let bind = || listen::bind(any).expect("a free port");
    let listeners = Listeners { http: bind(), grpc: bind() };
    let (_, ready) = watch::channel(true);
    let options = Options { workers: 1, ..Options::default() };
    let metrics = Arc::clone(core.metrics());
    let build = move |_| Limiter::new(store.worker(), Arc::clone(&core));
    server::start(listeners, options, metrics, ready, build).await.expect("it starts")
}

fn tenants() -> Vec<String> {
    (0..TENANTS).map(|n| format!("tenant-{n:06}")).collect()
}

async fn descriptors(case: Case, core: &Arc<Core>, store: AnyStore, decisions: usize) {
    let (limiter, tenants) = (Limiter::new(store, Arc::clone(core)), tenants());
    let (domain, is_uncached) = (case.domain(), case == Case::LimiterUncached);
    let allowed = domain != "none";
    for n in 0..decisions {
        if is_uncached {
            core.denials().invalidate_all();
        }
        // A limit that denies has one bucket, so that all requests but the first are denied.
        let tenant = if allowed { &tenants[n % TENANTS] } else { &tenants[0] };
        let entries = [("tenant", tenant.as_str())];
        let descriptors = [Descriptor { entries: &entries, cost: None, limit: None }];
        let request = Request { domain, subject: Subject::Descriptors(&descriptors), cost: 1 };
        let verdict = limiter.call(&request, Call::CHECK).await.expect("a good request").verdict;
        assert_eq!(verdict.allowed, allowed || n == 0);
        assert!(std::hint::black_box(verdict.header_fields()).is_some());
    }
}

async fn attributes(limiter: &Limiter<AnyStore>, decisions: usize) {
    let tenants = tenants();
    for tenant in tenants.iter().cycle().take(decisions) {
        let attributes =
            [("method", "GET"), ("path", "/v1/things"), ("plan", "gold"), ("tenant", tenant), ("user", "u1")];
        let request = Request { domain: "api", subject: Subject::Attributes(&attributes), cost: 1 };
        let verdict = limiter.call(&request, Call::CHECK).await.expect("a good request").verdict;
        assert!(verdict.allowed && verdict.limits.len() == 3);
        assert!(std::hint::black_box(verdict.header_fields()).is_some());
    }
}

fn ask_grpc(address: SocketAddr, decisions: usize, at_once: usize) {
    let ask = |tenant: &String| message("api", &[&[("tenant", tenant)]]);
    let messages: Vec<Vec<u8>> = tenants().iter().map(ask).collect();
    let mut client = Grpc::connect(address);
    let mut next = messages.iter().map(Vec::as_slice).cycle();
    for _ in 0..decisions / at_once {
        client.ask(next.by_ref().take(at_once), Code::Ok);
    }
}

fn ask_denied(address: SocketAddr, decisions: usize) {
    let message = message("none", &[&[("tenant", "tenant-000000")]]);
    let mut client = Grpc::connect(address);
    client.ask([&message[..]], Code::Ok);
    (0..decisions).for_each(|_| client.ask([&message[..]], Code::OverLimit));
}

fn ask_http(address: SocketAddr, decisions: usize) {
    let body = |tenant: &String| {
        format!(r#"{{"domain":"api","attributes":{{"tenant":"{tenant}","method":"GET"}}}}"#)
    };
    let requests: Vec<Vec<u8>> = tenants().iter().map(|tenant| http_request(&body(tenant))).collect();
    let mut client = Http::connect(address);
    for request in requests.iter().cycle().take(decisions) {
        client.ask(request, "200");
    }
}
