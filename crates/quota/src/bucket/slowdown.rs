//! Extends the expiry of stored token buckets whose rate has been lowered, until the new rate has filled
//! them.
//!
//! A store evicts a bucket once the rate of its last use would have filled it, and treats an evicted bucket
//! as full. After the rate is lowered, that would be too early.

use super::shape::{KEEP_MARGIN, KEEP_MAX, ReserveShape};
use super::state::Bucket;
use crate::amount::{Micros, Rate, Tokens};
use std::collections::BTreeMap;

/// The token bucket limits whose rate has been lowered. Maps the region's former reserve (rate and capacity)
/// to the slowest whole limit (rate and burst) that has replaced it.
///
/// A stored bucket does not name its policy, so a bucket of another policy with an equal reserve is kept just
/// as long. That changes no decision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Slowdowns(BTreeMap<(Rate, Tokens), (Rate, Tokens)>);

impl Slowdowns {
    /// Notes that buckets of a `former` reserve now have this `rate` and `burst`, unless that is no slower.
    pub fn add(&mut self, former: ReserveShape, (rate, burst): (Rate, Tokens)) {
        if rate < former.rate() {
            self.insert((former.rate(), former.cap), (rate, burst));
        }
    }

    pub fn extend(&mut self, other: &Self) {
        other.0.iter().for_each(|(former, new)| self.insert(*former, *new));
    }

    fn insert(&mut self, former: (Rate, Tokens), (rate, burst): (Rate, Tokens)) {
        let known = self.0.entry(former).or_insert((rate, burst));
        *known = (known.0.min(rate), known.1.max(burst));
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// How much longer a store must keep a bucket that it wrote with this `level`, `rate` and `cap`, for the
    /// slower rate to fill it.
    #[must_use]
    pub fn lifetime(&self, level: Tokens, rate: Rate, cap: Tokens) -> Option<Micros> {
        let (rate, burst) = self.0.get(&(rate, cap))?;
        let lack = Some(cap.min(*burst) - level).filter(|lack| lack.is_positive())?;
        Some(rate.time_for(lack).map_or(KEEP_MAX, |fill| fill.min(KEEP_MAX)) + KEEP_MARGIN)
    }
}

impl Bucket {
    /// Postpones [`Self::keep_until`] if `slowdowns` lists a lowered rate for this bucket. The effect lasts
    /// until the bucket is next loaded.
    pub fn prolong(&mut self, slowdowns: &Slowdowns, now: Micros) {
        if let Some(lifetime) = slowdowns.lifetime(self.spendable(), self.shape.rate(), self.shape.cap) {
            self.absent_full_at = self.absent_full_at.max(now + lifetime - KEEP_MARGIN);
        }
    }
}
