//! The simulated network of `quorate dev`, and a loopback endpoint that partitions and heals it.

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use quorate_quota::policy::RegionName;
use quorate_wan::Link;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// One link for each ordered pair of regions.
#[derive(Debug, Default)]
pub(super) struct DevNetwork(Vec<RegionLink>);

#[derive(Debug)]
struct RegionLink {
    between: [RegionName; 2],
    link: Link,
}

impl DevNetwork {
    /// Adds a link from `from` to `to`, which listens at `target`, with `delay` each way. Returns the address
    /// for `from` to dial.
    pub(super) async fn add_link(
        &mut self,
        from: RegionName,
        to: RegionName,
        target: SocketAddr,
        delay: Duration,
    ) -> std::io::Result<SocketAddr> {
        let link = Link::start(target, delay).await?;
        let address = link.addr();
        self.0.push(RegionLink { between: [from, to], link });
        Ok(address)
    }

    /// Serves `POST /cut/REGION` and `POST /join/REGION` until the listener fails.
    pub(super) async fn serve(self: Arc<Self>, listener: tokio::net::TcpListener) -> std::io::Result<()> {
        let routes = Router::new()
            .route("/cut/{region}", post(cut))
            .route("/join/{region}", post(join))
            .with_state(self);
        axum::serve(listener, routes).await
    }

    fn for_each_link(&self, region: &str, change: impl Fn(&Link)) -> Result<(), (StatusCode, String)> {
        let touches_region = |entry: &&RegionLink| entry.between.iter().any(|name| **name == *region);
        let mut found = 0;
        for entry in self.0.iter().filter(touches_region) {
            change(&entry.link);
            found += 1;
        }
        let none = || (StatusCode::NOT_FOUND, format!("`{region}` has no line to another region\n"));
        if found == 0 { Err(none()) } else { Ok(()) }
    }
}

type Answer = Result<String, (StatusCode, String)>;

async fn cut(State(network): State<Arc<DevNetwork>>, Path(region): Path<String>) -> Answer {
    network.for_each_link(&region, Link::partition)?;
    Ok(format!("{region} is cut off\n"))
}

async fn join(State(network): State<Arc<DevNetwork>>, Path(region): Path<String>) -> Answer {
    network.for_each_link(&region, Link::heal)?;
    Ok(format!("{region} reaches the others again\n"))
}
