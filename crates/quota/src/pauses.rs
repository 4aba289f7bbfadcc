//! The table of paused buckets. A caller can pause a bucket, so that its requests are denied for a time. The
//! pool has one such table, and so has each daemon.

use crate::amount::Micros;
use crate::bucket::BucketId;
use quorate_bugs::{Bug, planted};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most buckets that are paused at once.
pub const PAUSES_MAX: usize = 10_000;
/// The most pauses in one operation or message.
pub const PAUSE_BATCH_MAX: usize = 256;
/// The most bytes of [`Pause::values`].
pub const PAUSE_VALUES_MAX: usize = 256;

/// The pause of one bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// The policy's id.
    pub policy: u32,
    /// The end of the pause, in cluster time.
    pub until: Micros,
    /// The bucket's keys and values for operators, after redaction.
    pub values: Arc<str>,
}

/// The paused buckets, by bucket id without a window.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pauses(BTreeMap<BucketId, Pause>);

impl Pauses {
    #[must_use]
    pub fn get(&self, bucket: &BucketId) -> Option<&Pause> {
        self.0.get(bucket)
    }

    pub fn iter(&self) -> impl Iterator<Item = (BucketId, &Pause)> {
        self.0.iter().map(|(bucket, pause)| (*bucket, pause))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the bucket is already paused, under the same policy, for at least as long as `pause` asks.
    #[must_use]
    pub fn covers(&self, bucket: &BucketId, pause: &Pause) -> bool {
        let outlasts = |known: &Pause| known.until > pause.until && !planted(Bug::ShortPauseReplacesLong);
        let known = self.get(bucket).filter(|known| known.policy == pause.policy);
        known.is_some_and(|known| known.until == pause.until || outlasts(known))
    }

    /// Pauses a bucket. Of two pauses the later end wins. Returns whether the bucket's pause has changed.
    pub fn add(&mut self, bucket: BucketId, pause: Pause) -> bool {
        if self.covers(&bucket, &pause) {
            return false;
        }
        if self.0.len() >= PAUSES_MAX && self.get(&bucket).is_none() {
            self.make_room();
        }
        self.0.insert(bucket, pause);
        true
    }

    /// Frees room in a full table by ending a batch of pauses early. It picks the policy with the most
    /// pauses, and ends those that would end soonest. So a flood of pauses under one policy, such as from an
    /// attack on logins, cannot crowd out another policy's.
    fn make_room(&mut self) {
        let mut by_policy = BTreeMap::<u32, Vec<(Micros, BucketId)>>::new();
        self.iter()
            .for_each(|(id, pause)| by_policy.entry(pause.policy).or_default().push((pause.until, id)));
        let mut most = by_policy.into_values().max_by_key(Vec::len).unwrap_or_default();
        most.sort_unstable();
        most.iter().take(PAUSE_BATCH_MAX).for_each(|(_, bucket)| drop(self.0.remove(bucket)));
    }

    /// Keeps the pauses for which `keep` returns true. `keep` may also modify them.
    pub fn retain(&mut self, mut keep: impl FnMut(BucketId, &mut Pause) -> bool) {
        self.0.retain(|bucket, pause| keep(*bucket, pause));
    }
}

impl FromIterator<(BucketId, Pause)> for Pauses {
    fn from_iter<I: IntoIterator<Item = (BucketId, Pause)>>(pauses: I) -> Self {
        Self(pauses.into_iter().take(PAUSES_MAX).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket(number: usize) -> BucketId {
        BucketId((number as u128).to_be_bytes())
    }

    fn pause(policy: u32, until: usize) -> Pause {
        Pause { policy, until: Micros::seconds(until as i64), values: "".into() }
    }

    #[test]
    fn a_short_pause_does_not_replace_a_long_one() {
        let mut pauses = Pauses::default();
        let added = [60, 5, 60, 61].map(|until| pauses.add(bucket(0), pause(1, until)));
        assert_eq!((added, pauses.get(&bucket(0))), ([true, false, false, true], Some(&pause(1, 61))));
    }

    #[test]
    fn a_flood_of_pauses_displaces_only_its_own_policy_s_oldest() {
        let mut pauses = Pauses::default();
        pauses.add(bucket(0), pause(1, 1));
        (1..2 * PAUSES_MAX).for_each(|number| assert!(pauses.add(bucket(number), pause(2, 900 + number))));
        assert!(pauses.iter().count() <= PAUSES_MAX);
        let is_kept = [0, 1, 2 * PAUSES_MAX - 1].map(|number| pauses.get(&bucket(number)).is_some());
        assert_eq!(is_kept, [true, false, true]);
    }
}
