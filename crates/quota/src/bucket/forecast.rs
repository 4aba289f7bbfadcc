//! A summary of when the tokens in a sliding limit's log become available again. A region sends it with a
//! lease request.
//!
//! Each admitted token occupies a *slot* of the limit until it leaves the sliding window. A *step* of the
//! summary is a time, with the number of slots that are free by then.

use crate::amount::{Micros, Tokens};
use serde::{Deserialize, Serialize};
use thin_vec::ThinVec;

/// The most steps in a forecast. A log with no more entries than this is copied exactly.
const STEPS_MAX: usize = 12;

/// When the occupied slots of a sliding limit become free, as pairs of (latest time, number of slots). The
/// times ascend.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(Micros, Tokens)>", into = "Vec<(Micros, Tokens)>")]
pub struct Forecast(ThinVec<(Micros, Tokens)>);

impl Forecast {
    /// Summarizes ascending log `entries` by merging neighbours. The first entry stays exact, and no slot is
    /// postponed by as much as a fifth of the entries' time span.
    pub fn of(entries: impl IntoIterator<Item = (Micros, Tokens)>) -> Self {
        // Each step is paired with the time of the earliest entry merged into it.
        let mut steps: Vec<(Micros, (Micros, Tokens))> = Vec::new();
        for entry in entries {
            steps.push((entry.0, entry));
            if steps.len() > STEPS_MAX {
                merge_closest(&mut steps);
            }
        }
        Self(steps.into_iter().map(|(_, step)| step).collect())
    }

    /// Merges the steps of several forecasts into one forecast.
    pub fn joined<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut steps: Vec<_> = all.into_iter().flat_map(Self::steps).collect();
        steps.sort_unstable();
        steps.into()
    }

    pub fn steps(&self) -> impl Iterator<Item = (Micros, Tokens)> {
        self.0.iter().copied()
    }

    /// Whether entries may have been merged, so that some slots free earlier than their step says.
    #[must_use]
    pub fn may_have_merged_steps(&self) -> bool {
        self.0.len() >= STEPS_MAX
    }

    /// This forecast with its times converted to another clock.
    #[must_use]
    pub fn converted(&self, convert: impl Fn(Micros) -> Micros) -> Self {
        Self(self.steps().map(|(at, tokens)| (convert(at), tokens)).collect())
    }

    /// The slots that are still occupied at `time`.
    #[must_use]
    pub fn occupied_at(&self, time: Micros) -> Tokens {
        self.steps().filter(|(at, _)| *at > time).map(|(_, tokens)| tokens).sum()
    }

    /// The time by which `tokens` slots have freed, counting only steps after `since`. `None` if fewer slots
    /// are occupied.
    #[must_use]
    pub fn when_freed(&self, mut tokens: Tokens, since: Micros) -> Option<Micros> {
        self.steps().filter(|(at, _)| *at > since).find_map(|(at, freed)| {
            tokens -= freed;
            (!tokens.is_positive()).then_some(at)
        })
    }

    /// The time at which the last slot frees.
    #[must_use]
    pub fn end(&self) -> Micros {
        self.0.last().map_or(Micros::ZERO, |(at, _)| *at)
    }
}

/// Merges the two neighbouring steps whose merger postpones slots the least. The first step stays exact.
fn merge_closest(steps: &mut Vec<(Micros, (Micros, Tokens))>) {
    let delays =
        steps.iter().zip(steps.iter().skip(1)).map(|((earliest, _), (_, (next, _)))| *next - *earliest);
    let Some((_, closest)) = delays.zip(0..).skip(1).min() else { return };
    let (earliest, (_, tokens)) = steps.remove(closest);
    if let Some((next_earliest, (_, next_tokens))) = steps.get_mut(closest) {
        (*next_earliest, *next_tokens) = (earliest, *next_tokens + tokens);
    }
}

impl From<Vec<(Micros, Tokens)>> for Forecast {
    fn from(steps: Vec<(Micros, Tokens)>) -> Self {
        Self(steps.into())
    }
}

impl From<Forecast> for Vec<(Micros, Tokens)> {
    fn from(forecast: Forecast) -> Self {
        forecast.0.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_frees_no_sooner_and_little_later_in_its_forecast() {
        let log: Vec<_> = (1..=1_000).map(|at| (Micros(at), Tokens(1 + at % 7))).collect();
        let (exact, short) = (Forecast::from(log.clone()), Forecast::of(log));
        assert_eq!((short.steps().count(), short.steps().next()), (STEPS_MAX, exact.steps().next()));
        for time in (0..=1_000).map(Micros) {
            assert!(short.occupied_at(time) >= exact.occupied_at(time), "{time:?}");
            assert!(short.occupied_at(time + Micros(167)) <= exact.occupied_at(time), "{time:?}");
        }
    }
}
