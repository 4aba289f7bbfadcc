//! A policy's *slot*: its id, its live revisions, and the reserves and pool capacity derived from them.
//!
//! A *revision* is one state of the policy. It is *live* while some region may still act on it. A policy
//! change has *settled* once all regions have acknowledged it and older leases have expired. A *reserve* is
//! the part of a bucket's limit that a region may spend without asking the pool. A *ledger* records which
//! region holds how much of one bucket's pool.

use super::revision::{PolicyRevision, largest_reserve, smallest_reserve};
use crate::cluster::Cluster;
use crate::entry::{LEVEL_EXACT_SINGLE_REGION, LEVEL_LIVENESS_LEASES, RegionId};
use crate::ledger::Ledger;
use crate::legacy::loans::LOAN_LENGTH;
use quorate_quota::amount::{Level, Micros, Rate, Tokens};
use quorate_quota::bucket::InitialLevel;
use quorate_quota::policy::{Division, Policy, Share};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// From this feature level on, buckets without a ledger keep their pool tokens while a change settles.
///
/// Until all regions acknowledge, the pool counts the larger of their old and new reserves. A much smaller
/// limit therefore leaves the pool no capacity for a few seconds. Clipping the level to that would empty
/// every bucket, and a slow limit could take an hour to yield a token.
///
/// So the level stays, up to the capacity after settling, and refills only up to the current capacity. This
/// creates no tokens. Before settling, reserves and level fit within the old limit, and afterwards within the
/// new one.
pub(crate) const LEVEL_KEEPS_POOL_TOKENS: u32 = 5;

/// One policy across its live versions, under an id that is never reused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PolicySlot {
    pub(crate) id: u32,
    /// The policy's name.
    pub(super) name: Arc<str>,
    /// The policy's live revisions, oldest first, starting with that of the settled version. Never empty.
    pub(crate) revisions: Vec<PolicyRevision>,
    /// The reserve that each region may use.
    usable: Vec<Share>,
    /// For each region, the level of a bucket absent from its store, in Raft time. `None` means full.
    pub(super) initial_levels: Vec<Option<InitialLevel>>,
    /// The template for new ledgers. It is full, except while it refills after the pool grew, so that a
    /// change creates no tokens. While a change settles it may hold more than the pool can grant (see
    /// [`LEVEL_KEEPS_POOL_TOKENS`]).
    pub(crate) initial_ledger: Ledger,
    /// The pool's rate and burst: the limit minus the largest reserves that regions may be using.
    pub(crate) pool: (Rate, Tokens),
}

impl PolicySlot {
    /// A new policy, whose pool and reserves start full.
    pub(super) fn new(
        id: u32,
        name: Arc<str>,
        revision: PolicyRevision,
        acked: &[u64],
        raft_time: Micros,
    ) -> Self {
        let mut slot = Self {
            id,
            name,
            revisions: vec![revision],
            usable: Vec::new(),
            initial_levels: Vec::new(),
            initial_ledger: Ledger::new(id, raft_time),
            pool: Default::default(),
        };
        slot.recount(acked, LEVEL_KEEPS_POOL_TOKENS);
        slot.fill();
        slot
    }

    /// Whether the policy in force is a fixed-window quota.
    pub(crate) fn has_windows(&self) -> bool {
        self.policy().is_some_and(|policy| policy.period().is_some())
    }

    /// Whether the policy in force [is sized](Policy::is_sized): its limit can differ between buckets, as
    /// with customers' plans.
    pub(crate) fn is_sized(&self) -> bool {
        self.policy().is_some_and(|policy| policy.is_sized())
    }

    /// How the limit in force is divided, or `None` if the policy is unlimited.
    pub(crate) fn division(&self) -> Option<&Division> {
        self.revisions.last()?.division.as_ref()
    }

    /// The division of each revision that is still in use and has a pool.
    pub(super) fn pooled_divisions(&self) -> impl Iterator<Item = &Division> {
        self.revisions.iter().flat_map(|revision| &revision.division).filter(|division| division.pooled)
    }

    /// Whether the policy in force is a token bucket with a pool.
    pub(crate) fn leases_rate(&self) -> bool {
        self.policy().is_some_and(|policy| policy.leases_rate())
    }

    /// Whether the policy's leases last until their region's liveness deadline. See
    /// [`Policy::has_liveness_leases`].
    pub(crate) fn has_liveness_leases(&self) -> bool {
        self.policy().is_some_and(|policy| policy.has_liveness_leases())
    }

    /// Whether the policy in force is a quota with a pool and short windows.
    pub(crate) fn has_standing_allotments(&self) -> bool {
        self.policy().is_some_and(|policy| policy.has_standing_allotments())
    }

    /// The policy version since which the limit has had its present division into reserves and pool.
    pub(crate) fn divided_since(&self) -> u64 {
        self.revisions.last().map_or(0, |revision| revision.from)
    }

    /// Whether an unsettled change shrinks the pool or a reserve, so that regions must resize their leases
    /// and stored buckets.
    pub(crate) fn outdates_leases(&self) -> bool {
        // The policy's default size says nothing about its customers' sizes.
        let now =
            self.division().filter(|_| self.has_liveness_leases() && (self.is_settled() || !self.is_sized()));
        let is_larger = |before: &Division| {
            let Some(now) = now else { return true };
            let ((rate, burst), (new_rate, new_burst)) = (before.pool(), now.pool());
            let shrinks = |(old, new): (&Share, &Share)| old.rate > new.rate || old.cap() > new.cap();
            rate > new_rate || burst > new_burst || before.shares.iter().zip(&now.shares).any(shrinks)
        };
        let leased =
            self.revisions.iter().filter(|r| r.policy.as_ref().is_some_and(|p| p.has_liveness_leases()));
        leased.filter_map(|revision| revision.division.as_ref()).any(is_larger)
    }

    /// Whether any live revision is a concurrency limit with a pool.
    pub(super) fn leases_permits(&self) -> bool {
        self.revisions.iter().any(PolicyRevision::leases_permits)
    }

    /// The longest permit lifetime of any live revision, or zero for other limits.
    pub(crate) fn permit_lifetime(&self) -> Micros {
        self.revisions.iter().map(PolicyRevision::permit_lifetime).max().unwrap_or_default()
    }

    /// The policy in force, or `None` if it is removed.
    pub(crate) fn policy(&self) -> Option<&Arc<Policy>> {
        self.revisions.last()?.policy.as_ref()
    }

    /// The policy in force, or as it was before its removal.
    pub(crate) fn latest_policy(&self) -> Option<&Policy> {
        self.revisions.iter().rev().find_map(|revision| revision.policy.as_deref())
    }

    /// Whether the policy has no pending change, so that only one revision is live.
    pub(crate) fn is_settled(&self) -> bool {
        self.revisions.len() == 1
    }

    /// The reserve that each region may use.
    pub(crate) fn all_usable(&self) -> &[Share] {
        &self.usable
    }

    /// The reserve that a region may use, or `None` for an unlimited policy or unknown region.
    pub(crate) fn usable(&self, region: RegionId) -> Option<Share> {
        self.revisions.last()?.division.as_ref()?;
        self.usable.get(usize::from(region.0)).copied()
    }

    /// The level of a bucket absent from the region's store, in Raft time and including the overdraft. `None`
    /// means full.
    pub(crate) fn initial_level(&self, region: RegionId, raft_time: Micros) -> Option<InitialLevel> {
        let share = self.usable(region)?;
        let initial = self.initial_levels.get(usize::from(region.0)).copied()??;
        let mut level = Level::new(initial.level);
        level.accrue(share.shape().rate(), raft_time - initial.at, share.cap());
        (level.tokens < share.cap()).then_some(initial)
    }

    /// Cancels an unsettled removal if `policy` has the limit and shares that had settled before it. Returns
    /// whether it did.
    ///
    /// Every region then uses either that one reserve or none, so nothing has to wait for acknowledgements.
    pub(super) fn cancel_removal(&mut self, policy: &Policy, cluster: &Cluster) -> bool {
        let [before, removal] = &mut self.revisions[..] else { return false };
        let is_same = |old: &Arc<Policy>| {
            (&old.limit, old.mode, &old.calendar) == (&policy.limit, policy.mode, &policy.calendar)
        };
        let cancels = removal.policy.is_none()
            && before.policy.as_ref().is_some_and(is_same)
            && before.division == cluster.divide(policy);
        if cancels {
            before.policy = Some(Arc::new(policy.clone()));
            self.revisions.pop();
        }
        cancels
    }

    /// Whether this is a quota whose removal every region has acknowledged, and `policy` brings its name back
    /// with another limit or mode.
    pub(super) fn is_replaced_by(&self, policy: &Policy, acked_by_all: u64) -> bool {
        self.revisions.last().is_some_and(|last| last.policy.is_none() && last.from <= acked_by_all)
            && self.revisions.iter().flat_map(|revision| &revision.policy).all(|old| old.period().is_some())
            && self.latest_policy().is_some_and(|old| (&old.limit, old.mode) != (&policy.limit, policy.mode))
    }

    /// Whether this is a removed quota whose windows had the same period as those of `policy`.
    pub(super) fn had_windows_of(&self, policy: &Policy) -> bool {
        self.removed_quota().is_some_and(|quota| quota.period() == policy.period())
    }

    /// Whether this is a quota that was removed in a version up to `settled`.
    pub(super) fn is_retired(&self, settled: u64) -> bool {
        self.removed_quota().is_some() && self.divided_since() <= settled
    }

    fn removed_quota(&self) -> Option<&Policy> {
        let [.., before, removal] = &self.revisions[..] else { return None };
        before.policy.as_deref().filter(|policy| removal.policy.is_none() && policy.period().is_some())
    }

    /// Brings a removed quota back as `policy`, as if it had been changed and never removed. That is safe
    /// because every region uses its former reserve or none.
    pub(super) fn continue_quota(&mut self, policy: &Policy, cluster: &Cluster, version: u64) {
        self.revisions.pop();
        self.revise(Some(policy), cluster, version);
        if self.divided_since() != version {
            // The regions may have changed meanwhile.
            self.redivide(cluster, version);
        }
    }

    /// Applies the policy of `version`. Returns true if an unlimited policy gained a limit, which starts full
    /// like a new one.
    pub(super) fn revise(&mut self, policy: Option<&Policy>, cluster: &Cluster, version: u64) -> bool {
        let Some(last) = self.revisions.last_mut() else { return false };
        if policy == last.policy.as_deref() {
            return false;
        }
        let new = match policy {
            Some(policy) => PolicyRevision::of(policy, cluster, version),
            None => PolicyRevision::removed(cluster.members.names().len(), version),
        };
        let (before, after) = (last.permit_lifetime(), new.permit_lifetime());
        if before.is_positive() && after.is_positive() {
            // A share that an earlier change has capped keeps the cap's end time, although the permits'
            // lifetime changes.
            self.initial_levels.iter_mut().flatten().for_each(|initial| initial.at += before - after);
        }
        // A change that keeps all amounts needs no acknowledgement. The exceptions are a shorter permit
        // lifetime (see `former_ttls.rs`) and a removed policy that returns.
        let keeps_sizes = new
            .policy
            .as_ref()
            .zip(last.policy.as_ref())
            .is_some_and(|(new, old)| !new.is_sized() || new.divides_like(old) && new.plans == old.plans);
        if new.division == last.division && keeps_sizes && before <= after {
            last.policy = new.policy;
            return false;
        }
        let bounded = last.division.is_none() && new.division.is_some();
        self.revisions.push(new);
        bounded
    }

    /// Lets the region use a raised share before the change settles, by raising it in all former revisions
    /// too. That is safe if one region serves and no capacity has moved between reserve and pool: a share
    /// then grows only with the whole limit, so the increase is taken from nobody.
    pub(super) fn grow_shares_at_once(&mut self) {
        let Some((newest, former)) = self.revisions.split_last_mut() else { return };
        let Some(now) = &newest.division else { return };
        for division in former.iter_mut().filter_map(|revision| revision.division.as_mut()) {
            for (share, new) in division.shares.iter_mut().zip(&now.shares) {
                let (burst, overdraft) = (share.burst.max(new.burst), share.overdraft.max(new.overdraft));
                *share = Share { rate: share.rate.max(new.rate), burst, overdraft };
            }
        }
    }

    /// Divides the limit among changed members from `version` on.
    pub(super) fn redivide(&mut self, cluster: &Cluster, version: u64) {
        let Some(last) = self.revisions.last() else { return };
        let Some(policy) = last.policy.clone() else { return };
        let division = cluster.divide(&policy);
        if division != last.division || policy.is_sized() {
            self.revisions.push(PolicyRevision { from: version, policy: Some(policy), division });
        }
    }

    /// Drops the revisions that version `settled` supersedes. If `retires` is set, a removed quota keeps its
    /// last revision before the removal. Returns whether to keep the slot, and whether to drop its ledgers.
    pub(super) fn forget_before(&mut self, settled: u64, retires: bool) -> (bool, bool) {
        let was = self.revisions.len();
        let kept = if retires && self.removed_quota().is_some() { 2 } else { 1 };
        while self.revisions.len() > kept && self.revisions.get(1).is_some_and(|next| next.from <= settled) {
            self.revisions.remove(0);
        }
        let alive =
            self.revisions.len() > 1 || self.revisions.iter().any(|revision| revision.policy.is_some());
        let changed = self.revisions.len() != was;
        (alive, !alive || changed && self.pooled_divisions().next().is_none())
    }

    pub(super) fn advance(&mut self, raft_time: Micros) {
        self.initial_ledger.level = self.unspent(raft_time);
        self.initial_ledger.at = self.initial_ledger.at.max(raft_time);
    }

    /// Recomputes the usable reserves, the pool's capacity and the initial levels.
    pub(super) fn recount(&mut self, acked: &[u64], feature_level: u32) {
        let Some(now) = self.revisions.last() else { return };
        let mut before = std::mem::take(&mut self.usable);
        // A new region's previous share is empty.
        before.resize(acked.len(), Share::default());
        self.initial_levels.resize(acked.len(), None);
        let Some(whole) = &now.division else {
            self.usable = vec![Share::default(); acked.len()];
            self.pool = Default::default();
            return;
        };
        let usable = |region| match smallest_reserve(&self.revisions, whole, region) {
            least if feature_level >= LEVEL_EXACT_SINGLE_REGION => {
                least.while_changing_to(&whole.share(region))
            }
            least => least,
        };
        self.usable = (0..acked.len()).map(usable).collect();
        let (rate, burst) = reserved(&self.revisions, acked);
        self.pool = (whole.rate - rate, whole.burst + whole.overshoot() - burst);
        if feature_level >= LEVEL_LIVENESS_LEASES && self.leases_rate() {
            self.pool = self.pool_while_settling(whole.pool(), acked);
        }
        if !whole.pooled {
            self.pool = (self.pool.0.min(Rate::ZERO), self.pool.1.min(Tokens::ZERO)); // Rounding residue.
        }
        let raft_time = self.initial_ledger.at;
        if let Some((_, span)) = now.counts() {
            // A cap ends one span after the change that caused it.
            self.initial_levels
                .iter_mut()
                .for_each(|initial| *initial = initial.filter(|u| u.at + span > raft_time));
        }
        let delay = if self.may_lend(feature_level) { LOAN_LENGTH } else { Micros::ZERO };
        for (initial, (old, new)) in self.initial_levels.iter_mut().zip(before.iter().zip(&self.usable)) {
            *initial = InitialLevel::after_change(old.shape(), new.shape(), delay, *initial, raft_time);
        }
        self.clip_unspent(feature_level);
    }

    /// The pool's rate and burst while a change settles. The largest live limit applies until its version is
    /// superseded, so the old reserves are deducted from that limit. Versions settle one by one, and settling
    /// cannot take a lease back. So the result is the smallest pool of any of those steps.
    fn pool_while_settling(&self, settled: (Rate, Tokens), acked: &[u64]) -> (Rate, Tokens) {
        let steps = (0..self.revisions.len()).filter_map(|first| self.revisions.get(first..));
        steps.fold(settled, |(rate, burst), live| {
            let ((most_rate, most_burst), (own_rate, own_burst)) =
                (largest_token_bucket(live), reserved(live, acked));
            let own_rate = own_rate.max(reserves_part_of_rate(most_rate, live, acked));
            (rate.min(most_rate - own_rate), burst.min(most_burst - own_burst))
        })
    }

    /// Fills the pool and reserves of a new policy.
    pub(super) fn fill(&mut self) {
        self.initial_ledger.level = Level::new(self.pool.1.or_zero());
        self.initial_levels.fill(None);
    }

    /// The pool's level at `raft_time` for a bucket without a ledger.
    pub(crate) fn unspent(&self, raft_time: Micros) -> Level {
        let (rate, burst) = (self.pool.0.or_zero(), self.pool.1.or_zero());
        let mut level = self.initial_ledger.level;
        if level.tokens < burst {
            level.accrue(rate, raft_time - self.initial_ledger.at, burst);
        }
        level
    }

    /// Whether the pool has tokens that it can grant only after a change settles. A ledger created meanwhile
    /// would lose them.
    pub(crate) fn grants_after_settling(&self) -> bool {
        let holds = self.initial_ledger.level.tokens.is_positive();
        holds && !self.pool.1.is_positive() && !self.leases_permits() && !self.is_sized()
    }

    /// Clips the initial ledger to the larger of the current and the settled capacity.
    fn clip_unspent(&mut self, feature_level: u32) {
        let counted = self.pool.1;
        let settled = self.division().map_or(Tokens::ZERO, |division| division.pool().1);
        let room = if feature_level < LEVEL_KEEPS_POOL_TOKENS { counted } else { counted.max(settled) };
        self.initial_ledger.level.clip(room.or_zero());
    }
}

/// The total rate and burst of the largest reserves that regions may be using under the `live` revisions,
/// given the version that each has acknowledged.
pub(super) fn reserved(live: &[PolicyRevision], acked: &[u64]) -> (Rate, Tokens) {
    let counted = acked.iter().enumerate().map(|(i, acked)| largest_reserve(live, *acked, i));
    counted.fold(Default::default(), |(r, b): (Rate, Tokens), (rate, cap)| (r + rate, b + cap))
}

/// How much of a raised `rate` would go to the reserves under the older revisions that some region may still
/// use.
///
/// Such a region may treat its expired buckets as refilled at its part of an earlier, higher rate: see
/// [`AbsentLevel`](quorate_quota::bucket::AbsentLevel). So the pool's part of the rate grows only once all
/// regions have acknowledged.
fn reserves_part_of_rate(rate: Rate, live: &[PolicyRevision], acked: &[u64]) -> Rate {
    let acked_by_all = acked.iter().copied().min().unwrap_or_default();
    let in_use = live.iter().zip(live.iter().skip(1)).filter(|(_, next)| next.from > acked_by_all);
    let part = |(revision, _): (&PolicyRevision, _)| {
        let (policy, division) = revision.policy.as_ref().zip(revision.division.as_ref())?;
        let refills = division.shares.iter().any(|share| share.rate.is_positive());
        // Each share is rounded down.
        let rounding = Rate(i64::try_from(division.shares.len()).ok()?);
        (refills && division.rate < rate).then(|| policy.reserved_rate().of_rate(rate) - rounding)
    };
    in_use.filter_map(part).max().unwrap_or_default()
}

/// The largest rate, and the largest burst with its overshoot, of the revisions that are token buckets.
fn largest_token_bucket(live: &[PolicyRevision]) -> (Rate, Tokens) {
    let is_bucket = |r: &&PolicyRevision| r.policy.as_ref().is_some_and(|p| p.is_token_bucket());
    let divisions = live.iter().filter(is_bucket).filter_map(|revision| revision.division.as_ref());
    divisions.fold(Default::default(), |(rate, burst): (Rate, Tokens), division| {
        (rate.max(division.rate), burst.max(division.burst + division.overshoot()))
    })
}
