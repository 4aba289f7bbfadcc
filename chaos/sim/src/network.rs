//! The network between regions: delay, loss, duplication, reordering, and one-way or two-way partitions.

use super::lock::lock;
use super::rng::SimRng;
use quorate_quota::amount::Micros;
use std::sync::{Mutex, MutexGuard};

/// Longer than any timeout in the protocol.
pub const LATE_DELAY_MAX: Micros = Micros::seconds(70);

/// One direction between two regions.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    pub delay_min: Micros,
    pub delay_max: Micros,
    pub lost_percent: i64,
    pub duplicated_percent: i64,
    /// Late messages take between `delay_max` and [`LATE_DELAY_MAX`].
    pub late_percent: i64,
    /// The link drops every message.
    pub down: bool,
}

impl Link {
    /// A lossless link with up to 20% jitter.
    #[must_use]
    pub fn healthy(delay: Micros) -> Self {
        Self {
            delay_min: delay,
            delay_max: delay.percent(120),
            lost_percent: 0,
            duplicated_percent: 0,
            late_percent: 0,
            down: false,
        }
    }
}

/// The links between all pairs of regions.
#[derive(Debug)]
pub struct SimNetwork {
    rng: SimRng,
    regions: usize,
    links: Mutex<Vec<Link>>,
}

impl SimNetwork {
    /// A network of healthy links.
    #[must_use]
    pub fn new(rng: SimRng, regions: usize, delay: impl Fn(usize, usize) -> Micros) -> Self {
        let pairs = (0..regions).flat_map(|from| (0..regions).map(move |to| (from, to)));
        let links = pairs.map(|(from, to)| Link::healthy(delay(from, to))).collect();
        Self { rng, regions, links: Mutex::new(links) }
    }

    pub fn change(&self, from: usize, to: usize, change: impl FnOnce(&mut Link)) {
        if let Some(link) = self.links().get_mut(from * self.regions + to) {
            change(link);
        }
    }

    #[must_use]
    pub fn link(&self, from: usize, to: usize) -> Link {
        self.links()[from * self.regions + to]
    }

    /// Draws the delays after which a message arrives: never, once or twice. Messages can overtake each
    /// other.
    #[must_use]
    pub fn delivery_delays(&self, from: usize, to: usize) -> [Option<Micros>; 2] {
        let link = self.link(from, to);
        if link.down || self.rng.percent(link.lost_percent) {
            return [None, None];
        }
        let second = self.rng.percent(link.duplicated_percent).then(|| self.delay(&link));
        [Some(self.delay(&link)), second]
    }

    fn delay(&self, link: &Link) -> Micros {
        if self.rng.percent(link.late_percent) {
            return self.rng.time(link.delay_max, LATE_DELAY_MAX);
        }
        self.rng.time(link.delay_min, link.delay_max)
    }

    fn links(&self) -> MutexGuard<'_, Vec<Link>> {
        lock(&self.links)
    }
}
