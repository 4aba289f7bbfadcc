//! Generates traces with the shapes of real traffic.

use super::trace::{Arrival, Trace};
use crate::sim::rng::SimRng;
use quorate::quota::amount::{Micros, Tokens};

const LENGTH: Micros = Micros::seconds(90);

/// A kind of traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum LongTail {
    /// A web site's clients: most send one request, and a few send dozens.
    Web,
    /// Conversations with a language model: one or two requests of thousands of tokens each.
    Chat,
    /// A few tenants of a language model, each with hundreds of costly requests.
    Busy,
}

/// A distribution, as its values at some thousandths from 0 to 1,000. It is linear between them.
struct Quantiles(&'static [(i64, i64)]);

struct Shape {
    tenants: u32,
    /// Of one tenant.
    requests: Quantiles,
    /// Between a tenant's requests.
    gap_ms: Quantiles,
    cost: Quantiles,
}

const WEB: Shape = Shape {
    tenants: 2_800,
    requests: Quantiles(&[(0, 1), (730, 2), (820, 3), (900, 6), (950, 14), (990, 45), (1_000, 90)]),
    gap_ms: Quantiles(&[(0, 0), (220, 40), (500, 1_200), (800, 3_000), (950, 8_000), (1_000, 40_000)]),
    cost: Quantiles(&[(0, 1), (1_000, 1)]),
};

const CHAT: Shape = Shape {
    tenants: 9_500,
    requests: Quantiles(&[(0, 1), (940, 2), (997, 3), (1_000, 5)]),
    gap_ms: Quantiles(&[(0, 1_000), (100, 17_000), (900, 70_000), (1_000, 90_000)]),
    cost: Quantiles(&[(0, 900), (250, 2_700), (500, 7_400), (900, 28_000), (990, 80_000), (1_000, 125_000)]),
};

const BUSY: Shape = Shape {
    tenants: 33,
    requests: Quantiles(&[(0, 20), (250, 100), (500, 240), (800, 480), (1_000, 620)]),
    gap_ms: Quantiles(&[(0, 0), (250, 2), (500, 60), (900, 260), (990, 1_400), (1_000, 15_000)]),
    cost: Quantiles(&[(0, 10), (250, 600), (500, 1_500), (800, 3_200), (950, 7_300), (1_000, 7_800)]),
};

impl LongTail {
    /// A trace of 90 s. The default number of `tenants` gives about 10,000 requests.
    #[must_use]
    pub fn generate(self, seed: u64, tenants: Option<u32>) -> Trace {
        let shape = match self {
            Self::Web => &WEB,
            Self::Chat => &CHAT,
            Self::Busy => &BUSY,
        };
        let (rng, tenants) = (SimRng::new(seed), i64::from(tenants.unwrap_or(shape.tenants)));
        let mut arrivals = Vec::new();
        for (tenant, rank) in (0..tenants).enumerate() {
            // Evenly spaced ranks give even a small trace its share of heavy tenants.
            let requests = shape.requests.at((2 * rank + 1) * 500_000 / tenants);
            let times = shape.times(&rng, requests).into_iter();
            arrivals.extend(times.map(|at| Arrival {
                at,
                tenant,
                cost: Tokens::whole(shape.cost.draw(&rng)),
            }));
        }
        Trace::new(arrivals)
    }
}

impl Shape {
    /// The times of one tenant's requests. Its gaps shrink if they would not fit into the trace.
    fn times(&self, rng: &SimRng, requests: i64) -> Vec<Micros> {
        let (mut times, mut span) = (vec![Micros::ZERO], Micros::ZERO);
        for _ in 1..requests {
            span += Micros::millis(self.gap_ms.draw(rng));
            times.push(span);
        }
        let start = rng.time(Micros::ZERO, LENGTH - span);
        times.into_iter().map(|at| start + at.mul_div(LENGTH.0, span.max(LENGTH).0)).collect()
    }
}

impl Quantiles {
    fn draw(&self, rng: &SimRng) -> i64 {
        self.at(rng.int(0, 999_999))
    }

    /// The value at a rank in millionths, rounded down.
    fn at(&self, rank: i64) -> i64 {
        let mut segments = self.0.iter().zip(&self.0[1..]);
        let segment = segments.find(|(_, (to, _))| rank < to * 1_000);
        segment.map_or(0, |((from, low), (to, high))| {
            low + (high - low) * (rank - from * 1_000) / ((to - from) * 1_000)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_one_trace_of_the_stated_size() {
        for kind in [LongTail::Web, LongTail::Chat, LongTail::Busy] {
            let trace = kind.generate(1, None);
            let arrivals = trace.arrivals();
            assert!((8_000..11_000).contains(&arrivals.len()), "{kind:?}: {}", arrivals.len());
            assert!(arrivals.iter().all(|arrival| arrival.at <= LENGTH && arrival.cost.is_positive()));
            assert!(trace == kind.generate(1, None) && trace != kind.generate(2, None), "{kind:?}");
        }
    }
}
