//! When each tenant asks, and for how much.

#[allow(dead_code, reason = "the simulation uses more of it")]
#[path = "../../../chaos/sim/src/replay/long_tail/shapes.rs"]
mod shapes;

use anyhow::Context as _;
use rand::{Rng as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const GENERATED_MS: u64 = 90_000;
const STEADY_TENANTS: u32 = 25;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    Web,
    Chat,
    /// Each tenant asks for one token a second, and all are evenly spaced.
    Steady,
}

#[derive(Clone, Copy)]
pub struct Arrival {
    pub at: Duration,
    pub tenant: u32,
    pub cost: u32,
}

#[derive(Clone)]
pub struct Trace {
    /// In the order of time, and never empty.
    pub arrivals: Arc<[Arrival]>,
    pub length: Duration,
}

pub struct Traces {
    web: Trace,
    chat: Trace,
    steady: Trace,
}

/// One tenant's times in milliseconds, and costs.
type Requests = Vec<(u64, u32)>;

impl Traffic {
    pub fn name(self) -> &'static str {
        match self {
            Self::Web => "web",
            Self::Chat => "chat",
            Self::Steady => "steady",
        }
    }
}

impl Traces {
    pub fn load(folder: Option<&Path>, length: Duration, one_in: usize) -> anyhow::Result<Self> {
        let tenants = |name, shape| match folder.map(|folder| folder.join(name)) {
            Some(path) => read(&path).with_context(|| format!("{} cannot be read", path.display())),
            None => Ok(generate(shape)),
        };
        let steady = (0..STEADY_TENANTS).map(|n| vec![(u64::from(n * 1_000 / STEADY_TENANTS), 1)]);
        Ok(Self {
            web: sample(tenants("web.csv", &shapes::WEB)?, length, one_in)?,
            chat: sample(tenants("chat.csv", &shapes::CHAT)?, length, one_in.saturating_mul(2))?,
            steady: sample(steady.collect(), Duration::from_secs(1), 1)?,
        })
    }

    pub fn of(&self, traffic: Traffic) -> &Trace {
        match traffic {
            Traffic::Web => &self.web,
            Traffic::Chat => &self.chat,
            Traffic::Steady => &self.steady,
        }
    }
}

/// Picks tenants evenly by their rank, so that the sample has its share of heavy ones.
fn sample(mut tenants: Vec<Requests>, length: Duration, one_in: usize) -> anyhow::Result<Trace> {
    tenants.sort_by_cached_key(|requests| requests.iter().map(|(_, cost)| u64::from(*cost)).sum::<u64>());
    let mut arrivals = Vec::new();
    for (tenant, requests) in (0..).zip(tenants.iter().skip(one_in / 2).step_by(one_in)) {
        arrivals.extend(requests.iter().map(|&(ms, cost)| Arrival {
            at: Duration::from_millis(ms),
            tenant,
            cost,
        }));
    }
    arrivals.retain(|arrival| arrival.at < length);
    arrivals.sort_by_key(|arrival| arrival.at);
    anyhow::ensure!(!arrivals.is_empty(), "a trace has no request left: raise --pass, or lower --one-in");
    Ok(Trace { arrivals: arrivals.into(), length })
}

fn read(path: &Path) -> csv::Result<Vec<Requests>> {
    #[derive(serde::Deserialize)]
    struct Line {
        t_ms: u64,
        tenant: String,
        cost: u32,
    }
    let mut tenants = BTreeMap::<String, Requests>::new();
    for line in csv::Reader::from_path(path)?.deserialize() {
        let Line { t_ms, tenant, cost } = line?;
        tenants.entry(tenant).or_default().push((t_ms, cost));
    }
    Ok(tenants.into_values().collect())
}

fn generate(shape: &shapes::Shape) -> Vec<Requests> {
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    let tenant = |_| {
        let mut at = random.random_range(0..GENERATED_MS);
        let mut draw = |of: &shapes::Quantiles| {
            u32::try_from(of.at(random.random_range(0..1_000_000))).expect("a small number")
        };
        let requests = (0..draw(&shape.requests)).map(|_| {
            // The trace repeats, so its end joins its start.
            at = (at + u64::from(draw(&shape.gap_ms))) % GENERATED_MS;
            (at, draw(&shape.cost))
        });
        requests.collect()
    };
    (0..shape.tenants).map(tenant).collect()
}
