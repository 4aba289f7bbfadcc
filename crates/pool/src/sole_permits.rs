//! Lets a changed concurrency limit apply at once in a cluster where only one region serves. A *permit* is
//! one slot of a concurrency limit.
//!
//! A change usually waits for the permits issued under former shares to end, since no other region can count
//! them. A single region's store counts every permit in use, and never allows more than the whole limit. So
//! the region and the pool get their new shares at once.
//!
//! That is unsafe while *unknown* permits may be in use, of which the store has no record: after a data loss,
//! a restore, or the departure of another region. The pool therefore still tracks the former shares, and
//! applies them during that time. It also applies them as soon as a second region joins. The store leaves its
//! whole reserve unused after a data loss, so it does not matter when the region hears of this.

use super::Pool;
use super::cluster::Cluster;
use super::entry::LEVEL_EXACT_SINGLE_REGION;
use super::limits::Limits;
use super::members::MemberPhase;
use super::policies::slot::PolicySlot;
use quorate_quota::amount::Micros;
use quorate_quota::lease_times::LEASE_MAX;
use quorate_quota::policy::Layouts;
use std::borrow::Cow;
use std::collections::BTreeMap;

impl Limits {
    /// Whether the policy is a concurrency limit whose changes apply at once, without waiting for older
    /// permits to expire.
    pub(super) fn changes_at_once(&self, cluster: &Cluster, slot: &PolicySlot) -> bool {
        let Some(policy) = slot.policy().filter(|policy| policy.permits().is_some()) else { return false };
        let lifetime = self.permit_lifetime(slot.id, cluster.raft_time);
        let knows_all = self
            .former_ttls
            .last_unrecorded_permit_at()
            .is_none_or(|last| last + lifetime <= cluster.raft_time);
        cluster.has_one_serving_region() && (knows_all || policy.counts_permits_later())
    }
}

impl Pool {
    /// Whether changes of this concurrency limit apply at once, so that no former share caps the region's
    /// permits.
    #[must_use]
    pub fn changes_at_once(&self, policy: u32) -> bool {
        self.limits.policies.slot(policy).is_some_and(|slot| self.limits.changes_at_once(&self.cluster, slot))
    }

    /// The [layouts](Limits::layouts) (rules for dividing a limit) from which regions compute their shares.
    /// Concurrency limits that change at once have no former layouts here.
    #[must_use]
    pub fn usable_layouts(&self) -> Cow<'_, BTreeMap<u32, Layouts>> {
        let mut usable = Cow::Borrowed(self.limits.layouts());
        for (id, layouts) in self.limits.layouts() {
            if layouts.is_capped(None) && self.changes_at_once(*id) {
                usable.to_mut().insert(*id, layouts.without_former());
            }
        }
        usable
    }

    /// Records that permits may be in use of which no store has a record. A Redis primary that has been
    /// replaced may issue further ones for a while.
    pub(super) fn note_unknown_permits(&mut self) {
        if self.cluster.feature_level() >= LEVEL_EXACT_SINGLE_REGION {
            let is_restoring = self.unsettled_restore().is_some();
            let last = if is_restoring { Micros::MAX } else { self.cluster.raft_time + LEASE_MAX };
            self.limits.former_ttls.set_last_unrecorded_permit(last);
        }
    }

    /// Once a restore has settled, sets the last time at which unknown permits may have been issued. The old
    /// cluster's permits have ended by then. Call this after policy versions have settled.
    pub(super) fn follow_restore(&mut self) {
        if self.limits.former_ttls.last_unrecorded_permit_at() == Some(Micros::MAX) {
            self.note_unknown_permits();
        }
    }

    /// Assumes that permits became unknown just now, if the cluster has ever lost data or a region. Lower
    /// feature levels did not record when that happened.
    pub(super) fn presume_unknown_permits(&mut self) {
        let has_lost = |region| self.cluster.datasets.first_epoch(region).is_some_and(|epoch| epoch > 1);
        if self.members().any(|member| member.phase == MemberPhase::Removed || has_lost(member.id)) {
            self.note_unknown_permits();
        }
    }
}
