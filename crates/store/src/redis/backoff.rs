//! Pauses between connection attempts.

use std::time::Duration;

/// Exponential backoff with jitter.
pub(super) struct Backoff {
    next: Duration,
}

impl Backoff {
    const FIRST: Duration = Duration::from_millis(50);
    /// The longest pause. It is short because the region's daemons decide nothing in Redis until they have
    /// reconnected.
    const LONGEST: Duration = Duration::from_millis(500);

    pub(super) fn new() -> Self {
        Self { next: Self::FIRST }
    }

    pub(super) fn reset(&mut self) {
        self.next = Self::FIRST;
    }

    pub(super) async fn pause(&mut self) {
        let pause = self.next.mul_f64(rand::random_range(0.5..1.0));
        self.next = (self.next * 3 / 2).min(Self::LONGEST);
        tokio::time::sleep(pause).await;
    }
}
