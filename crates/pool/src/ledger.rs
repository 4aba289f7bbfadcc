//! The *ledger* of one bucket: the tokens in its pool (the *level*), and a lease record for each region that
//! has asked for some.
//!
//! At every log index, `counted reserves + liabilities + orphaned leases + free = limit`, and `free >= 0`.
//! While a policy shrinks, `free` may be negative, and the pool grants nothing until it recovers. The same
//! happens when an unreachable region returns whose lease the pool has not [counted](Ledger::counts).
//!
//! A record's *liability* is the most rate and burst that its region may be using. An *orphaned* lease is one
//! that the region can no longer return, and which counts as in use until it expires. A lease's *kept part*
//! stays usable while the region is cut off. In a *correction*, an operator sets how many tokens a bucket has
//! left.

use super::capacity::PoolCapacity;
use super::entry::{LEVEL_EXPLAINS_SHORTAGES, LEVEL_USAGE_RECONCILIATION, LeaseRequest, RegionId};
use super::record::{LeaseRecord, LeaseTenure, OrphanedLease, RegionNeed};
use quorate_bugs::{Bug, planted};
use quorate_quota::amount::{Level, Micros, Rate, Tokens};
use quorate_quota::bucket::RateAndBurst;
use serde::{Deserialize, Deserializer, Serialize};
use smallvec::SmallVec;

/// At most one record per region. Most buckets have a single requester, whose record is stored inline.
///
/// There are millions of ledgers, so the capacity is kept exact instead of rounded up to a power of two.
type Records = SmallVec<[LeaseRecord; 1]>;

/// The way in which a ledger fails to balance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Breach {
    /// The pool granted more rate or burst than was free.
    Overcommitted,
    /// The level is negative or above the free burst.
    Level,
    /// A lease record's offer (what the region should hold) or kept part is negative, or more than the ledger
    /// counts for the region.
    Offer,
    /// Answering a request created tokens.
    Tokens,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ledger {
    pub(super) policy: u32,
    /// Set after a [`Breach`]. The pool grants nothing until all records have expired.
    pub(super) frozen: bool,
    /// The tokens available for granting at Raft time [`Self::at`].
    pub(super) level: Level,
    pub(super) at: Micros,
    #[serde(deserialize_with = "deserialize_records")]
    pub(super) records: Records,
}

impl Ledger {
    pub(super) fn new(policy: u32, at: Micros) -> Self {
        Self { policy, at, ..Self::default() }
    }

    /// The unleased rate and burst. Negative while a policy shrinks.
    pub(super) fn free(&self, capacity: &PoolCapacity<'_>) -> (Rate, Tokens) {
        let whole = (capacity.rate + capacity.loans.rate(self.at), capacity.burst);
        if planted(Bug::OutstandingNotCounted) {
            return whole;
        }
        let leased = self.records.iter().map(|record| self.liability(capacity, record));
        leased.fold(whole, |(rate, burst), (r, b)| (rate - r, burst - b))
    }

    /// Whether the record's lease counts against the pool's capacity. False if its region is unreachable and
    /// the policy lets the others use its part.
    pub(super) fn counts(&self, capacity: &PoolCapacity<'_>, record: &LeaseRecord) -> bool {
        !capacity.ignores_lease_of(record.region, self.at)
    }

    /// The rate and burst that other regions cannot lease because of this record. If its lease does not
    /// count, that is only the slots that the region is known to occupy.
    pub(super) fn liability(&self, capacity: &PoolCapacity<'_>, record: &LeaseRecord) -> (Rate, Tokens) {
        if self.counts(capacity, record) { record.liability() } else { (Rate::ZERO, record.occupied()) }
    }

    /// Advances to `raft_time`. Leases expire in order, and the level refills between expiries.
    pub(super) fn advance(&mut self, capacity: &PoolCapacity<'_>, raft_time: Micros) {
        for record in &mut self.records {
            match record.extra.slots() {
                Some(_) => record.advance_slots(capacity, raft_time.max(self.at)),
                None if capacity.ends_permits_with_liveness() => {
                    record.end_permits_if_unreachable(capacity, raft_time)
                }
                None => {
                    record.note_liveness(capacity);
                    if capacity.feature_level >= LEVEL_USAGE_RECONCILIATION
                        && !capacity.windowed
                        && !capacity.leases_only_slots()
                    {
                        record.shorten_lost_leases(capacity);
                    }
                }
            }
        }
        while let Some(end) = self.next_end(capacity)
            && end <= raft_time
        {
            let end = end.max(self.at);
            self.accrue(capacity, end);
            for record in self.records.iter_mut() {
                if record.timed_end().is_some_and(|expires| expires <= end) {
                    if planted(Bug::UnspentPresumed) {
                        self.level.tokens += record.granted;
                    }
                    record.end();
                }
                if let Some(orphan) = record.extra.orphan().filter(|orphan| orphan.until <= end) {
                    let is_missed =
                        orphan.rate.is_positive() && capacity.feature_level >= LEVEL_EXPLAINS_SHORTAGES;
                    record.extra.set_orphan(orphan.rest().or(is_missed.then(|| OrphanedLease::marker(end))));
                }
            }
        }
        self.accrue(capacity, raft_time.max(self.at));
        let (now, advisory_ttl) = (self.at, capacity.division.lease);
        let is_uncounted = |r: &LeaseRecord| capacity.ignores_lease_of(r.region, now);
        // A reported debt stays after the record's demand has expired, unless the region repeats it with each
        // renewal of its lease.
        let in_debt = |r: &LeaseRecord| match r.tied_incarnation() {
            _ if !r.has_debt() => false,
            Some(_) => r.debt_at(now, capacity).0.is_positive(),
            None => capacity.windowed,
        };
        for record in
            self.records.iter_mut().filter(|r| r.requested_at + advisory_ttl <= now || is_uncounted(r))
        {
            if !in_debt(record) {
                record.clear_debt();
            }
            (record.demand, record.need) = (Rate::ZERO, RegionNeed::owing(record.need.owed()));
            record.extra.set_mix(None);
        }
        let has_forfeit = self.records.iter().any(|r| r.time_since_forfeit(now).is_some());
        let lacks_tokens = has_forfeit && self.level.tokens < self.free(capacity).1;
        let explains_lack = |r: &LeaseRecord| lacks_tokens && r.time_since_forfeit(now).is_some();
        self.records.retain(|r| r.obsolete_at(advisory_ttl) > now || in_debt(r) || explains_lack(r));
        self.records.shrink_to_fit();
        if self.frozen && self.records.is_empty() {
            self.frozen = false;
            self.level = Level::default();
        }
    }

    /// Caps the pool's tokens at the unleased burst. For concurrency and sliding limits, the two are always
    /// equal.
    pub(super) fn clip(&mut self, capacity: &PoolCapacity<'_>) {
        let (_, burst) = self.free(capacity);
        if capacity.leases_only_slots() {
            self.level = Level::new(burst.or_zero());
        }
        self.level.clip(burst.or_zero());
    }

    pub(super) fn record(&self, region: RegionId) -> Option<&LeaseRecord> {
        self.records.iter().find(|record| record.region == region)
    }

    /// The region's record, created if absent.
    pub(super) fn record_mut(&mut self, region: RegionId) -> Option<&mut LeaseRecord> {
        if !self.records.iter().any(|r| r.region == region) {
            self.records.reserve_exact(1);
            self.records.push(LeaseRecord { region, ..LeaseRecord::default() });
        }
        self.records.iter_mut().find(|r| r.region == region)
    }

    /// Takes back the rate, burst and tokens that a request releases. Returns `None` for a stale or duplicate
    /// request.
    ///
    /// The request speaks for any lease in the store's current data, even that of an earlier daemon, because
    /// the store has fenced that daemon. A lease in lost data is orphaned.
    pub(super) fn release(
        &mut self,
        capacity: &PoolCapacity<'_>,
        request: &LeaseRequest,
        sender: RequestingRegion,
    ) -> Option<Released> {
        let now = self.at;
        let record = self.record_mut(request.region)?;
        let same_epoch = record.epoch == request.epoch || planted(Bug::NoEpoch);
        if same_epoch && request.seq <= record.seq && !planted(Bug::NoSeqCheck) {
            return None;
        }
        let continues = same_epoch || record.epoch >= sender.since || planted(Bug::LeaseResumedAfterLoss);
        let mut expires = if record.state.live && continues { record.expires } else { now };
        if !continues && record.state.live {
            record.orphan_all_except(RateAndBurst::NONE, record.expires);
            record.end();
        }
        if capacity.feature_level >= LEVEL_EXPLAINS_SHORTAGES
            && record.time_since_forfeit(now).is_some()
            && record.extra.orphan().is_none()
        {
            record.extra.set_orphan(Some(OrphanedLease::marker(record.expires.min(now))));
        }
        if capacity.permits
            && let Some(until) = record.adopt_permits(request)
        {
            expires = expires.max(until);
        }
        let held = request.held_burst.or_zero().min(record.burst);
        // With a newer `seq`, the region promises never to use granted tokens that it has not read yet. A
        // `read_seq` beyond the record means that the region lost track of them, so they are presumed spent.
        let unread = match (same_epoch && record.state.live, request.read_seq.cmp(&record.seq)) {
            (false, _) | (true, std::cmp::Ordering::Greater) => Tokens::ZERO,
            (true, std::cmp::Ordering::Equal) => record.granted - request.read_granted,
            (true, std::cmp::Ordering::Less) => record.granted,
        };
        // Returned tokens cannot exceed the released burst. So a duplicate request adds nothing, even after
        // the lease record that would recognize it is dropped.
        let most = if planted(Bug::TombstoneDroppedEarly) { Tokens::MAX } else { record.burst - held };
        // The pool has refilled the burst of a lease that has ended, so a delayed request for that lease
        // returns no tokens and keeps no unread ones. Otherwise burst that was granted since would be
        // mistaken for the old burst.
        let (sent_back, room) =
            if sender.is_for_ended_lease { Default::default() } else { (request.returned.or_zero(), held) };
        let all = match sender.correction {
            PendingCorrection::None => sent_back + unread.or_zero(),
            PendingCorrection::BeforeGrant => unread.or_zero(),
            PendingCorrection::AfterGrant => Tokens::ZERO,
        };
        let returned = all.min(most);
        // A reset refills live leases. Those tokens count within the burst that the region keeps.
        let kept = (all - returned).min(unread.or_zero()).min(room);
        record.burst = held;
        record.rate = request.held_rate.or_zero().min(record.rate);
        self.level.tokens += returned;
        self.clip(capacity);
        Some(Released { returned, kept, expires })
    }

    /// Raises the part of the region's lease that stays usable while it is cut off. The kept parts of all
    /// regions together are not raised beyond `all`.
    pub(super) fn keep(&mut self, region: RegionId, all: RateAndBurst) {
        let others = self.records.iter().filter(|record| record.region != region);
        let keepable = others.fold(all, |left, other| left.less(other.kept));
        if let Some(record) = self.record_mut(region) {
            record.kept = record.kept.at_least(record.held().at_most(keepable));
        }
    }

    /// Checks that the pool's level and every lease record are within their bounds.
    pub(super) fn check(&self, capacity: &PoolCapacity<'_>) -> Result<(), Breach> {
        let (_, burst) = self.free(capacity);
        let negative = self.level.tokens < Tokens::ZERO && !capacity.windowed;
        if negative || self.level.tokens > capacity.room_for(self.level.tokens, burst) {
            return Err(Breach::Level);
        }
        let bad = |r: &LeaseRecord| {
            !r.is_allotment() && r.offer_or_balance > r.burst
                || r.offer_rate > r.rate
                || r.kept.at_most(r.held()) != r.kept
                || r.granted < Tokens::ZERO
                || matches!(r.tenure, LeaseTenure::Timed(_)) && r.timed_offer() < Tokens::ZERO
                || r.offer_rate < Rate::ZERO
        };
        if self.records.iter().any(bad) { Err(Breach::Offer) } else { Ok(()) }
    }

    fn accrue(&mut self, capacity: &PoolCapacity<'_>, to: Micros) {
        let (rate, burst) = self.free(capacity);
        self.level.accrue(rate.or_zero(), to - self.at, capacity.room_for(self.level.tokens, burst));
        self.at = to;
        if capacity.leases_only_slots() {
            self.clip(capacity);
        }
    }

    /// The next Raft time at which a lease or a loan of reserve ends, or a lease stops counting because its
    /// region is unreachable.
    fn next_end(&self, capacity: &PoolCapacity<'_>) -> Option<Micros> {
        let loans = capacity.loans.valid_after(self.at).map(|loan| loan.until);
        let leases = self.records.iter().filter_map(LeaseRecord::timed_end);
        let orphans = self.records.iter().filter_map(|r| r.extra.orphan()).map(|orphan| orphan.until);
        let away = self.records.iter().filter_map(|r| capacity.away_from(r.region));
        leases.chain(orphans).chain(loans).chain(away.filter(|from| *from > self.at)).min()
    }

    pub(super) fn has_debt(&self) -> bool {
        self.records.iter().any(LeaseRecord::has_debt)
    }

    /// Clears all debts, for a correction.
    pub(super) fn clear_debts(&mut self) {
        self.records.iter_mut().for_each(LeaseRecord::clear_debt);
    }
}

/// What the pool knows about the region that sent a lease request.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestingRegion {
    /// False for a leaving region, which gets nothing.
    pub(super) is_active: bool,
    /// The first epoch in which the region's store had its current data. Leases of earlier epochs were lost
    /// with older data.
    pub(super) since: u64,
    /// The request is about a lease that has ended: the region's liveness was interrupted between that lease
    /// and the one on record.
    pub(super) is_for_ended_lease: bool,
    pub(super) correction: PendingCorrection,
}

/// Whether the requesting region has yet to apply an operator's correction of the bucket. The pool discards
/// returned tokens that the correction's target already includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PendingCorrection {
    None,
    /// The correction came before the region's last grant. The pool discards only the tokens that the region
    /// returns.
    BeforeGrant,
    /// The correction came after the region's last grant. The pool also discards granted tokens that the
    /// region has not read.
    AfterGrant,
}

/// The result of [`Ledger::release`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Released {
    /// Tokens added to the pool's level, before clipping.
    pub(super) returned: Tokens,
    /// Granted tokens that the region has not read, and that fit within the burst that it keeps, such as
    /// those of a reset. The answer grants them again.
    pub(super) kept: Tokens,
    /// The region may use its previous lease until this Raft time, whatever the pool answers.
    pub(super) expires: Micros,
}

impl Clone for Ledger {
    fn clone(&self) -> Self {
        Self { records: exact_copy(&self.records), ..*self }
    }
}

fn deserialize_records<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Records, D::Error> {
    Vec::deserialize(deserializer).map(|records| exact_copy(&records))
}

fn exact_copy(records: &[LeaseRecord]) -> Records {
    match records {
        [] => Records::new(),
        [only] => Records::from_buf([only.clone()]),
        _ => Records::from_vec(records.to_vec()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_serialize_as_a_list_and_have_no_spare_capacity() {
        let mut ledger = Ledger::default();
        for region in 0..6 {
            let bytes = postcard::to_stdvec(&ledger).unwrap();
            assert!(bytes.ends_with(&postcard::to_stdvec(&ledger.records.to_vec()).unwrap()));
            let decoded: Ledger = postcard::from_bytes(&bytes).unwrap();
            for copy in [&ledger, &ledger.clone(), &decoded] {
                assert_eq!(copy, &ledger);
                assert_eq!(copy.records.capacity(), usize::from(region).max(1));
            }
            ledger.record_mut(RegionId(region));
        }
    }

    /// A leased bucket costs about 200 bytes in every region.
    #[test]
    fn buckets_are_small() {
        assert!(size_of::<LeaseRecord>() <= 136, "{}", size_of::<LeaseRecord>());
        // This includes one inline record. The allocator's next size class after 160 bytes is 192.
        assert!(size_of::<Ledger>() <= 176, "{}", size_of::<Ledger>());
        assert_eq!(Level::default().tokens, Tokens::ZERO);
    }
}
