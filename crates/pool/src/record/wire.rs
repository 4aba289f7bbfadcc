//! How a [`LeaseRecord`] is encoded in snapshots. A record that uses no newer feature, such as a lease tied
//! to its region's liveness, is encoded as in every earlier format.

use super::{CountedReserve, LeaseRecord, LeaseTenure, Occupancy, OrphanedLease, RecordExtension};
use crate::demand_mix::DemandMix;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{EXACT_MAX, Incarnation, RateAndBurst};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The lease length that marks a record as an allotment (the lease of a quota), which has no fixed expiry.
const ENDLESS: Micros = Micros(EXACT_MAX);

/// The optional parts that end an encoded lease record. The first two variants encode like an `Option` of the
/// orphaned lease.
#[derive(Serialize, Deserialize)]
enum RecordTail {
    Plain,
    Orphan(OrphanedLease),
    WithLiveness(Option<OrphanedLease>, Incarnation),
    /// A record with kept parts, which outlast the region's liveness: that of the orphaned lease with its
    /// expiry, and that of the current lease.
    Keeps(Option<OrphanedLease>, Option<Incarnation>, Option<(RateAndBurst, Micros)>, RateAndBurst),
    /// An allotment, with the size of the reserve that its balance includes.
    Allots(Option<OrphanedLease>, Tokens),
    /// Like `Keeps`, with the occupied slots of a sliding limit.
    Slides(
        Option<OrphanedLease>,
        Option<Incarnation>,
        Option<(RateAndBurst, Micros)>,
        RateAndBurst,
        Box<Occupancy>,
    ),
    /// Like `Keeps`, with the region's demand by class and tenant on a bucket that tenants share.
    Shares(
        Option<OrphanedLease>,
        Option<Incarnation>,
        Option<(RateAndBurst, Micros)>,
        RateAndBurst,
        DemandMix,
    ),
}

impl Serialize for LeaseRecord {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let orphan = self.extra.orphan();
        let plain = orphan.map_or(RecordTail::Plain, RecordTail::Orphan);
        let (length, tail) = match self.tenure {
            LeaseTenure::Timed(length) => (Micros(length.into()), plain),
            LeaseTenure::Allotment(reserve) => {
                (ENDLESS, reserve.tokens().map_or(plain, |tokens| RecordTail::Allots(orphan, tokens)))
            }
            LeaseTenure::WithLiveness(incarnation) => {
                (Micros::ZERO, RecordTail::WithLiveness(orphan, incarnation))
            }
        };
        let (of_orphan, tied_incarnation) = (orphan.and_then(|orphan| orphan.kept), self.tied_incarnation());
        let tail = match (self.extra.slots(), self.extra.mix()) {
            (Some(slots), _) => {
                RecordTail::Slides(orphan, tied_incarnation, of_orphan, self.kept, Box::new(slots.clone()))
            }
            (None, Some(mix)) => {
                RecordTail::Shares(orphan, tied_incarnation, of_orphan, self.kept, mix.clone())
            }
            (None, None) if of_orphan.is_none() && !self.kept.is_any() => tail,
            (None, None) => RecordTail::Keeps(orphan, tied_incarnation, of_orphan, self.kept),
        };
        let identity = (self.region, self.state, self.push, self.epoch, self.seq);
        let amounts = (self.burst, self.rate, self.offer_or_balance, self.offer_rate, self.granted);
        let advice = (self.requested_at, self.demand, self.need, self.largest_cost);
        (identity, amounts, length, self.expires, advice, tail).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for LeaseRecord {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (identity, amounts, length, expires, advice, tail) = Deserialize::deserialize(deserializer)?;
        let (region, state, push, epoch, seq) = identity;
        let (burst, rate, offer_or_balance, offer_rate, granted) = amounts;
        let (requested_at, demand, need, largest_cost) = advice;
        let timed = if ENDLESS == length {
            LeaseTenure::Allotment(CountedReserve::NONE)
        } else {
            LeaseTenure::timed(length)
        };
        let (tenure, orphan, kept) = match tail {
            RecordTail::Allots(orphan, reserve) => {
                (LeaseTenure::Allotment(CountedReserve::of(reserve)), orphan, RateAndBurst::NONE)
            }
            RecordTail::Plain => (timed, None, RateAndBurst::NONE),
            RecordTail::Orphan(orphan) => (timed, Some(orphan), RateAndBurst::NONE),
            RecordTail::WithLiveness(orphan, incarnation) => {
                (LeaseTenure::WithLiveness(incarnation), orphan, RateAndBurst::NONE)
            }
            RecordTail::Keeps(orphan, incarnation, of_orphan, kept)
            | RecordTail::Slides(orphan, incarnation, of_orphan, kept, _)
            | RecordTail::Shares(orphan, incarnation, of_orphan, kept, _) => {
                let orphan = orphan.map(|orphan| OrphanedLease { kept: of_orphan, ..orphan });
                (incarnation.map_or(timed, LeaseTenure::WithLiveness), orphan, kept)
            }
        };
        let mut extra = RecordExtension::of(orphan, None);
        match tail {
            RecordTail::Slides(.., slots) => extra.set_slots(Some(*slots)),
            RecordTail::Shares(.., mix) => extra.set_mix(Some(mix)),
            _ => {}
        }
        Ok(Self {
            region,
            state,
            push,
            epoch,
            seq,
            burst,
            rate,
            kept,
            offer_or_balance,
            offer_rate,
            granted,
            tenure,
            expires,
            requested_at,
            demand,
            need,
            largest_cost,
            extra,
        })
    }
}
