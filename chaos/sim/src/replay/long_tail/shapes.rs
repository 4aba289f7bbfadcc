//! The shapes of 90 s of real traffic. The benchmark of outages compiles this file too.

/// A distribution, as its values at some thousandths from 0 to 1,000. It is linear between them.
pub struct Quantiles(&'static [(i64, i64)]);

pub struct Shape {
    pub tenants: u32,
    /// Of one tenant.
    pub requests: Quantiles,
    /// Between a tenant's requests.
    pub gap_ms: Quantiles,
    pub cost: Quantiles,
}

pub const WEB: Shape = Shape {
    tenants: 2_800,
    requests: Quantiles(&[(0, 1), (730, 2), (820, 3), (900, 6), (950, 14), (990, 45), (1_000, 90)]),
    gap_ms: Quantiles(&[(0, 0), (220, 40), (500, 1_200), (800, 3_000), (950, 8_000), (1_000, 40_000)]),
    cost: Quantiles(&[(0, 1), (1_000, 1)]),
};

pub const CHAT: Shape = Shape {
    tenants: 9_500,
    requests: Quantiles(&[(0, 1), (940, 2), (997, 3), (1_000, 5)]),
    gap_ms: Quantiles(&[(0, 1_000), (100, 17_000), (900, 70_000), (1_000, 90_000)]),
    cost: Quantiles(&[(0, 900), (250, 2_700), (500, 7_400), (900, 28_000), (990, 80_000), (1_000, 125_000)]),
};

pub const BUSY: Shape = Shape {
    tenants: 33,
    requests: Quantiles(&[(0, 20), (250, 100), (500, 240), (800, 480), (1_000, 620)]),
    gap_ms: Quantiles(&[(0, 0), (250, 2), (500, 60), (900, 260), (990, 1_400), (1_000, 15_000)]),
    cost: Quantiles(&[(0, 10), (250, 600), (500, 1_500), (800, 3_200), (950, 7_300), (1_000, 7_800)]),
};

impl Quantiles {
    /// The value at a rank in millionths, rounded down.
    pub fn at(&self, rank: i64) -> i64 {
        let mut segments = self.0.iter().zip(&self.0[1..]);
        let segment = segments.find(|(_, (to, _))| rank < to * 1_000);
        segment.map_or(0, |((from, low), (to, high))| {
            low + (high - low) * (rank - from * 1_000) / ((to - from) * 1_000)
        })
    }
}
