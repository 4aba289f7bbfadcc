//! Notices when the log stops answering the region.

use super::pace::Last;
use crate::quota::amount::Micros;

/// The least silence that cuts a region off. It ends within the default `wait`.
const SILENCE_MIN: Micros = Micros::millis(750);
/// The silence must also last this part of a round trip.
const SILENCE_PERCENT: i64 = 300;
/// The most that one slow answer adds to the round trip.
const ROUND_TRIP_STEP: Micros = Micros::millis(100);

/// Times are on the daemon's clock.
#[derive(Debug, Default)]
pub(super) struct Contact {
    /// When the first proposal since the last answer was sent.
    unanswered_since: Option<Micros>,
    round_trip: Micros,
    sent: Last,
}

impl Contact {
    pub(super) fn sent(&mut self, now: Micros) {
        self.unanswered_since.get_or_insert(now);
        self.sent.set(now);
    }

    pub(super) fn answered(&mut self, took: Micros) {
        (self.unanswered_since, self.round_trip) = (None, took.min(self.round_trip + ROUND_TRIP_STEP));
    }

    /// When the region is cut off, unless an answer comes first.
    pub(super) fn lost_at(&self) -> Option<Micros> {
        Some(self.unanswered_since? + self.silence())
    }

    /// Whether to propose an entry, even an empty one, because only an answer ends the silence.
    pub(super) fn needs_probe(&self, now: Micros) -> bool {
        self.unanswered_since.is_some() && !self.sent.is_within(self.silence().percent(50), now)
    }

    fn silence(&self) -> Micros {
        self.round_trip.percent(SILENCE_PERCENT).max(SILENCE_MIN)
    }
}
