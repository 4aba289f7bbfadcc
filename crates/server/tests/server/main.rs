//! Tests of the front ends over real sockets, mostly with the fake in `limiter`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stdout, clippy::print_stderr)]

mod admin;
mod batches;
mod callers;
mod connections;
mod forward_auth;
mod grpc;
mod http;
mod limiter;
mod permits;
mod receipts;

use limiter::Limiter;
use quorate_server::connection::ConnectionLimits;
use quorate_server::{self as server, Listeners, Options, Server, listen};
use quorate_telemetry::Metrics;
use quorate_testing::HANG;
use std::net::SocketAddr;
use std::sync::{Arc, Once};
use tokio::sync::watch;

/// Options whose timeouts end nothing before a test gives up, however slow the machine is.
fn patient() -> Options {
    let never = 2 * HANG;
    let connection =
        ConnectionLimits { head_timeout: never, ping_timeout: never, ..ConnectionLimits::default() };
    Options { workers: 2, connection, request_timeout: never, drain_timeout: never, ..Options::default() }
}

/// A running server and a client for it.
struct Fixture {
    server: Server,
    limiter: Limiter,
    metrics: Arc<Metrics>,
    ready: watch::Sender<bool>,
    client: reqwest::Client,
}

impl Fixture {
    async fn new(limiter: Limiter) -> Self {
        Self::with(limiter, patient()).await
    }

    async fn with(limiter: Limiter, options: Options) -> Self {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let listeners = Listeners { http: listen::bind(any).unwrap(), grpc: listen::bind(any).unwrap() };
        let metrics = Arc::new(Metrics::new("test"));
        let (ready, watched) = watch::channel(true);
        let each = limiter.clone();
        let server =
            server::start(listeners, options, Arc::clone(&metrics), watched, move |_| each.clone()).await;
        Self { server: server.unwrap(), limiter, metrics, ready, client: client() }
    }

    /// `POST /v1/check`
    async fn check(&self, body: impl Into<reqwest::Body>) -> Answer {
        let url = format!("http://{}/v1/check", self.server.http());
        Answer::of(self.client.post(url).body(body).send().await.unwrap()).await
    }
}

/// An HTTP response with its body parsed as JSON.
#[derive(Debug)]
struct Answer {
    status: u16,
    headers: reqwest::header::HeaderMap,
    body: serde_json::Value,
}

impl Answer {
    async fn of(response: reqwest::Response) -> Self {
        let (status, headers) = (response.status().as_u16(), response.headers().clone());
        let bytes = response.bytes().await.unwrap();
        Self { status, headers, body: serde_json::from_slice(&bytes).unwrap_or_default() }
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|v| v.to_str().unwrap())
    }
}

fn client() -> reqwest::Client {
    client_builder().build().unwrap()
}

/// It trusts no authority, so it needs none of the system's.
fn client_builder() -> reqwest::ClientBuilder {
    static PROVIDER: Once = Once::new();
    PROVIDER.call_once(|| rustls::crypto::ring::default_provider().install_default().unwrap());
    reqwest::Client::builder().tls_certs_only([]).no_proxy().timeout(HANG)
}
