//! The state of one bucket that priority classes (`yield`) or tenants (`fair_by`) compete for: each tenant's
//! recent use, and the demand to report to the lease loop or the member.
//!
//! The *store* is the region's Redis, or its in-memory substitute. The *lease loop* is the background task
//! that leases tokens from the pool. The *member* is the region's Raft node, and *replicas* are the region's
//! other daemons. A request's *floor* is the tokens that it must leave in the bucket for other priority
//! classes and tenants.

use super::room::SharingRoom;
use super::tenants::{RequestCosts, TenantRates, TenantTable, Totals};
use crate::lock;
use quorate_clock as clock;
use quorate_pool::{ClassSample, DemandMixPart, ShareSample, Unleased};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::limit::TokenBucket;
use quorate_quota::policy::{Fraction, Sharing, TenantInClass, YIELDS_MAX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The bucket's tenants are ranked by demand at most this often.
pub(super) const RANKING_INTERVAL: Micros = Micros::millis(250);
/// A bucket is forgotten after this many half-lives of its use counts without a request. The time is clamped
/// to the range `UNUSED_AFTER`.
const UNUSED_HALF_LIVES: i64 = 5;
const UNUSED_AFTER: (Micros, Micros) = (Micros::seconds(60), Micros::seconds(3_600));
/// The most tenants in a replica's report. Further ones ask for too little to matter.
const REPORTED_MAX: usize = 1_024;

#[derive(Debug)]
pub struct SharedBucket {
    pub policy: u32,
    pub bucket: BucketId,
    pub limit: TokenBucket,
    room: Arc<SharingRoom>,
    state: Mutex<SharedBucketState>,
}

#[derive(Debug)]
struct SharedBucketState {
    tenants: TenantTable,
    used_at: Micros,
    last_known_parts: LastKnownParts,
    /// The last request cost above zero.
    usual_cost: Tokens,
    classes: Vec<ClassSample>,
    /// The smallest floor of any request that did not fit since the last sample or report.
    kept_back: Option<Tokens>,
    /// On a replica: the counts for its next report.
    unreported: BTreeMap<TenantInClass, RequestCosts>,
    /// Whether a request has come since the tenants were last ranked.
    is_unranked: bool,
    /// On a member: the last computed breakdown of demand by tenant, the totals, and when they were computed.
    summary: Option<(Arc<[DemandMixPart]>, Arc<Totals>, Micros)>,
}

/// The last known state of a bucket's two parts: the region's store and the pool.
#[derive(Clone, Copy, Debug, Default)]
pub struct LastKnownParts {
    /// The capacity in the store's last answer.
    pub cap: Option<Tokens>,
    /// The burst that the region has leased, according to the pool, and the part of the pool that no region
    /// has leased.
    pub pool: Option<(Tokens, Unleased)>,
}

/// A replica's counts of one bucket since its last report.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShareReport {
    pub policy: u32,
    pub bucket: BucketId,
    tenants: Vec<(TenantInClass, Arc<str>, RequestCosts)>,
    kept_back: Option<Tokens>,
}

impl SharedBucket {
    pub(super) fn new((policy, bucket): (u32, BucketId), limit: TokenBucket, room: Arc<SharingRoom>) -> Self {
        let (last_known_parts, usual_cost, classes, kept_back, unreported, is_unranked, summary) =
            Default::default();
        let (tenants, used_at) = (TenantTable::new(Sharing::half_life(limit)), clock::now());
        let state = SharedBucketState {
            tenants,
            used_at,
            last_known_parts,
            usual_cost,
            classes,
            kept_back,
            unreported,
            is_unranked,
            summary,
        };
        room.replace(0, 1);
        Self { policy, bucket, limit, room, state: Mutex::new(state) }
    }

    pub(super) fn is_unused(&self, now: Micros) -> bool {
        let after = Sharing::half_life(self.limit).mul_div(UNUSED_HALF_LIVES, 1);
        now > lock(&self.state).used_at + after.clamp(UNUSED_AFTER.0, UNUSED_AFTER.1)
    }

    /// Runs `change`, which may add tenants, and then evicts tenants if they exceed the memory limit.
    fn update<T>(&self, change: impl FnOnce(&mut SharedBucketState, Micros) -> T) -> T {
        let (mut state, now) = (lock(&self.state), clock::now());
        let (before, result) = (state.tenants.len(), change(&mut state, now));
        if state.tenants.len() > before {
            state.tenants.make_room(self.room.is_full(), now);
        }
        if state.tenants.len() != before {
            self.room.replace(before, state.tenants.len());
        }
        state.used_at = now;
        result
    }

    /// Counts `tokens` as taken, or takes them back if they are negative. Returns the tenant's recent use
    /// before this call, in all daemons and regions.
    pub(crate) fn take(&self, (sharer, name): (TenantInClass, &Arc<str>), tokens: Tokens) -> Tokens {
        self.update(|state, now| state.tenants.take((sharer, name), tokens, now))
    }

    /// Like [`Self::take`], for a request that is about to be decided. Also returns the bucket level below
    /// which this tenant is denied during an overload.
    pub(crate) fn take_with_threshold(
        &self,
        (sharer, name): (TenantInClass, &Arc<str>),
        tokens: Tokens,
    ) -> (Tokens, Tokens) {
        self.update(|state, now| {
            (state.tenants.take((sharer, name), tokens, now), state.tenants.threshold_for(sharer, now))
        })
    }

    /// Counts a request of this daemon. A replica also keeps the counts for its next report. Returns whether
    /// this is the first request since [`Self::rank`].
    pub(crate) fn count(
        &self,
        (sharer, name): (TenantInClass, &Arc<str>),
        counts: RequestCosts,
        is_replica: bool,
    ) -> bool {
        self.update(|state, now| {
            state.add((sharer, name), counts, true, now);
            if is_replica && (state.unreported.len() < REPORTED_MAX || state.unreported.contains_key(&sharer))
            {
                state.unreported.entry(sharer).or_default().add(counts);
            }
            !std::mem::replace(&mut state.is_unranked, true)
        })
    }

    /// On a member: ranks the tenants anew, so that the member's own requests are judged by each tenant's
    /// demand in all daemons and regions. `daemons` is the number of daemons in the region.
    pub(super) fn rank(&self, daemons: usize) {
        self.clear_unranked();
        self.totals(daemons);
    }

    /// Clears `is_unranked`, so that the next request counts as the first since a ranking.
    pub(super) fn clear_unranked(&self) {
        lock(&self.state).is_unranked = false;
    }

    /// The last cost above zero, as a guess of what a request without a cost will later report.
    pub(crate) fn usual_cost(&self) -> Tokens {
        lock(&self.state).usual_cost
    }

    /// Notes the bucket's capacity from the store's answer, and the request's floor if the request did not
    /// fit.
    pub(crate) fn note_answer(&self, cap: Option<Tokens>, kept_back: Option<Tokens>) {
        let mut state = lock(&self.state);
        state.last_known_parts.cap = cap.or(state.last_known_parts.cap);
        state.note_kept_back(kept_back);
    }

    /// The last known state of store and pool, after updating it with a newer reading of the `pool` if there
    /// is one.
    pub(crate) fn last_known_parts(&self, pool: Option<(Tokens, Unleased)>) -> LastKnownParts {
        let known = &mut lock(&self.state).last_known_parts;
        known.pool = pool.or(known.pool);
        *known
    }

    /// On a member: the demand since the last call, with that of its replicas. Tenants are counted separately
    /// if `is_fair`. `daemons` is the number of daemons in the region.
    pub fn take_sample(&self, is_fair: bool, daemons: usize) -> ShareSample {
        let mut state = lock(&self.state);
        let (parts, _) = state.summary(is_fair, daemons);
        ShareSample { classes: std::mem::take(&mut state.classes), kept_back: state.kept_back.take(), parts }
    }

    /// On a member: records, for some tenants, the fraction of their demand that is in this region.
    pub fn set_parts_here(&self, parts: Vec<(TenantInClass, Fraction)>) {
        lock(&self.state).tenants.set_parts_here(parts);
    }

    pub(super) fn take_report(&self) -> ShareReport {
        let mut state = lock(&self.state);
        let named = |(sharer, counts)| (sharer, state.tenants.name(sharer), counts);
        let tenants = state.unreported.clone().into_iter().map(named).collect();
        state.unreported.clear();
        state.classes.clear();
        ShareReport { policy: self.policy, bucket: self.bucket, tenants, kept_back: state.kept_back.take() }
    }

    /// On a member: adds a replica's counts.
    pub fn add_report(&self, report: &ShareReport) {
        for (sharer, name, counts) in report.tenants.iter().take(REPORTED_MAX) {
            self.update(|state, now| state.add((*sharer, name), *counts, false, now));
        }
        lock(&self.state).note_kept_back(report.kept_back);
    }

    /// On a member: what the bucket's tenants ask for in all daemons and regions. `daemons` is the number of
    /// daemons in the region.
    pub fn totals(&self, daemons: usize) -> Arc<Totals> {
        lock(&self.state).summary(true, daemons).1
    }

    /// On a replica: adopts the tenants' demand from its member's [`Self::totals`].
    pub fn set_totals(&self, totals: &Totals, daemons: usize) {
        lock(&self.state).tenants.follow(totals, daemons, clock::now());
    }

    /// What each tenant has lately asked for and got. A member's figures include its replicas.
    pub fn rates(&self) -> Vec<TenantRates> {
        lock(&self.state).tenants.rates(clock::now())
    }
}

impl Drop for SharedBucket {
    fn drop(&mut self) {
        self.room.replace(1 + lock(&self.state).tenants.len(), 0);
    }
}

impl SharedBucketState {
    fn add(
        &mut self,
        (sharer, name): (TenantInClass, &Arc<str>),
        counts: RequestCosts,
        is_here: bool,
        now: Micros,
    ) {
        self.tenants.count((sharer, name), counts, is_here, now);
        if counts.largest.is_positive() {
            let rank = usize::from(sharer.class.0).min(YIELDS_MAX);
            self.classes.resize(self.classes.len().max(rank + 1), ClassSample::default());
            let class = &mut self.classes[rank];
            (class.cost, class.largest) = (class.cost + counts.asked, class.largest.max(counts.largest));
            self.usual_cost = counts.largest;
        }
    }

    fn note_kept_back(&mut self, tokens: Option<Tokens>) {
        self.kept_back = self.kept_back.into_iter().chain(tokens).min();
    }

    fn summary(&mut self, is_fair: bool, daemons: usize) -> (Arc<[DemandMixPart]>, Arc<Totals>) {
        let now = clock::now();
        self.summary.take_if(|(.., at)| now >= *at + RANKING_INTERVAL);
        let (parts, totals, _) = self.summary.get_or_insert_with(|| {
            let totals = self.tenants.totals(now);
            self.tenants.follow(&totals, daemons, now);
            (if is_fair { self.tenants.parts(now).into() } else { Arc::default() }, Arc::new(totals), now)
        });
        (Arc::clone(parts), Arc::clone(totals))
    }
}
