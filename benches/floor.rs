//! The cost of the HTTP and gRPC servers without a limiter.
//!
//! `cargo bench --bench floor -- [HTTP PORT] [GRPC PORT]` serves a constant response until its standard input
//! closes. Load it with any client, and read its CPU time from `/proc/PID/stat`.
#![allow(clippy::disallowed_methods, reason = "tests and benchmarks measure with whatever clock they like")]

use quorate_limiter::Funds;
use quorate_limiter::calls::{Answer, Call, CallError};
use quorate_quota::amount::{Rate, Scale, Tokens};
use quorate_quota::limit::{TokenBucket, Unit};
use quorate_quota::matching::Request;
use quorate_quota::policy::Mode;
use quorate_quota::verdict::{ReportedLimit, Verdict};
use quorate_server::{self as server, Decide, Listeners, Options, listen};
use quorate_telemetry::Metrics;
use std::io::Read as _;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;

#[global_allocator]
static ALLOC: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Clone)]
struct Always {
    policy: Arc<str>,
}

impl Decide for Always {
    async fn call(&self, request: &Request<'_>, _: Call<'_>) -> Result<Answer, CallError> {
        let limit = TokenBucket { amount: 1000, per: Unit::Second, burst: 2000 };
        let terms = ReportedLimit {
            policy: &self.policy,
            mode: Mode::Split,
            limit: Some(limit.into()),
            exempt: false,
            shadow: false,
            scale: Scale::Micro,
        };
        let funds = Funds::of_bucket(Tokens::whole(41), Rate::per_second(1000), limit.burst());
        let descriptors = request.descriptors();
        let limits = (0..descriptors).map(|i| funds.verdict(terms, i, Tokens::whole(request.cost), true));
        Ok(Verdict::new(limits.collect(), descriptors, true).into())
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let ports: Vec<u16> = std::env::args().skip(1).filter_map(|a| a.parse().ok()).collect();
    let at = |i: usize| SocketAddr::from(([127, 0, 0, 1], ports.get(i).copied().unwrap_or(0)));
    let listeners = Listeners { http: listen::bind(at(0))?, grpc: listen::bind(at(1))? };
    let (_ready, ready) = watch::channel(true);
    let always = Always { policy: "tenant-requests".into() };
    let metrics = Arc::new(Metrics::new("floor"));
    let server =
        server::start(listeners, Options::default(), metrics, ready, move |_| always.clone()).await?;
    println!("pid {} http {} grpc {}", std::process::id(), server.http(), server.grpc());
    tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new())).await??;
    server.drain().await;
    Ok(())
}
