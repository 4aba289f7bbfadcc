//! How soon tenants are served after their leases are lost, each fault in a cluster of its own.
//!
//! Idle tenants hold half of their pools, and return one by one after the fault with a request that needs a
//! lease. Busy tenants ask for 80% of their limit throughout, so they have leased nearly all of it.

use crate::cluster::{NEEDS_LEASE, RATE, Regions, admits};
use crate::median;
use crate::support::client::Grpc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

const IDLE_TENANTS: u32 = 200;
const BUSY_TENANTS: u32 = 10;
const BUSY_RATE: u32 = RATE * 8 / 10;
/// Time for busy leases to grow, and for idle ones to shrink.
const BEFORE_SECONDS: u32 = 12;
const AFTER_SECONDS: u32 = 25;
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Fault {
    /// The tenants only move. This shows what a round trip takes.
    None,
    FollowerDies,
    LeaderDies,
    DataLost,
}

/// One request. Its time counts from the start of its load.
struct Answer {
    sent: Duration,
    took: Duration,
    is_admitted: bool,
}

/// Measures the faults side by side.
pub async fn measure(faults: &[Fault]) {
    let rows = futures::future::join_all(faults.iter().copied().map(row)).await;
    println!(
        "| the tenants' region | round trip | idle tenants: admitted | answered in (median, longest) \
         | last denial | busy tenants: admitted before | last denial |\n{}|\n{}",
        "| --- ".repeat(7),
        rows.join("\n")
    );
}

async fn row(fault: Fault) -> String {
    let mut regions = Regions::start("strict", "").await;
    if matches!(fault, Fault::LeaderDies) {
        regions = regions.at_leader();
    }
    regions.take_leases(IDLE_TENANTS).await;
    let before = busy(&regions, BEFORE_SECONDS).await;
    regions.check_leases(IDLE_TENANTS).await;
    // The mean of all six links. On a busy machine it is longer than they are set to.
    let round_trip = regions.metric("quorate_peer_rtt_seconds").await / 6.0;
    match fault {
        Fault::None => regions.move_tenants(),
        Fault::FollowerDies | Fault::LeaderDies => {
            regions.kill_home();
            regions.move_tenants();
        }
        Fault::DataLost => regions.flush_home().await,
    }
    let (idle, busy) = tokio::join!(returning(&regions), busy(&regions, AFTER_SECONDS));
    let millis = || idle.iter().map(|answer| answer.took.as_secs_f64() * 1e3);
    let cells = [
        fault.name().to_owned(),
        format!("{:.0} ms", round_trip * 1e3),
        admitted(&idle),
        format!("{:.0}, {:.0} ms", median(millis()), millis().fold(0.0, f64::max)),
        last_denial(&idle),
        admitted(&before),
        last_denial(&busy),
    ];
    format!("| {} |", cells.join(" | "))
}

impl Fault {
    fn name(self) -> &'static str {
        match self {
            Self::None => "stays up while they move",
            Self::FollowerDies => "dies",
            Self::LeaderDies => "dies as the leader",
            Self::DataLost => "loses its Redis' data",
        }
    }
}

async fn returning(regions: &Regions) -> Vec<Answer> {
    send(regions, 0..IDLE_TENANTS, SECOND * AFTER_SECONDS / IDLE_TENANTS, NEEDS_LEASE).await
}

async fn busy(regions: &Regions, seconds: u32) -> Vec<Answer> {
    let per_second = BUSY_RATE * BUSY_TENANTS;
    let tenants = (0..seconds * per_second).map(|n| IDLE_TENANTS + n % BUSY_TENANTS);
    send(regions, tenants, SECOND / per_second, 1).await
}

/// Sends a request for each of `tenants`, one every `gap`, without waiting for answers.
async fn send(
    regions: &Regions,
    tenants: impl Iterator<Item = u32>,
    gap: Duration,
    cost: u32,
) -> Vec<Answer> {
    let grpc = Grpc::connect(&regions.home().grpc_url()).await;
    let (began, mut tasks) = (Instant::now(), JoinSet::new());
    for (n, tenant) in (0..).zip(tenants) {
        tokio::time::sleep_until(began + gap * n).await;
        let mut grpc = grpc.clone();
        tasks.spawn(async move {
            let sent = Instant::now();
            let is_admitted = admits(&mut grpc, tenant, cost).await;
            Answer { sent: sent - began, took: sent.elapsed(), is_admitted }
        });
    }
    tasks.join_all().await
}

fn admitted(answers: &[Answer]) -> String {
    format!("{} of {}", answers.iter().filter(|answer| answer.is_admitted).count(), answers.len())
}

fn last_denial(answers: &[Answer]) -> String {
    match answers.iter().filter(|answer| !answer.is_admitted).map(|answer| answer.sent).max() {
        None => "none".to_owned(),
        Some(last) if last + SECOND > SECOND * AFTER_SECONDS => format!("still after {AFTER_SECONDS} s"),
        Some(last) => format!("after {:.1} s", last.as_secs_f64()),
    }
}
