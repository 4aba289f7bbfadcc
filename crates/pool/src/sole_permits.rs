//! Changes of permits where one region serves.
//!
//! A change usually waits for the permits of former shares to end, since no other region can count them. One
//! region's store counts every permit in use, whichever share it came from, and never allows more than the
//! whole limit. So the region and its pool have their new parts at once.
//!
//! That fails while permits may be in use that the store does not know: after data loss, a restore, or the
//! departure of another region. The pool still follows the former shares, and goes by them for as long. It
//! also does as soon as a second region joins. The store keeps its whole reserve back after a loss, so it
//! does not matter when the region hears of that.

use super::Pool;
use super::cluster::Cluster;
use super::entry::COUNTS_EXACTLY;
use super::limits::Limits;
use super::members::MemberPhase;
use super::policies::slot::PolicySlot;
use quorate_quota::amount::Micros;
use quorate_quota::lease_times::LEASE_MAX;
use quorate_quota::policy::Layouts;
use std::borrow::Cow;
use std::collections::BTreeMap;

impl Limits {
    /// Whether the policy limits permits, and its holders have their settled parts whatever has changed.
    pub(super) fn changes_at_once(&self, cluster: &Cluster, slot: &PolicySlot) -> bool {
        let Some(policy) = slot.policy().filter(|policy| policy.permits().is_some()) else { return false };
        let lifetime = self.permit_lifetime(slot.id, cluster.raft_time);
        let knows_all =
            self.former_ttls.last_unknown().is_none_or(|last| last + lifetime <= cluster.raft_time);
        cluster.has_one_holder() && (knows_all || policy.counts_permits_later())
    }
}

impl Pool {
    /// Whether the region has its settled share of this policy's permits, with no cap.
    #[must_use]
    pub fn changes_at_once(&self, policy: u32) -> bool {
        self.limits.policies.slot(policy).is_some_and(|slot| self.limits.changes_at_once(&self.cluster, slot))
    }

    /// The [layouts](Limits::layouts) by which regions find their shares.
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

    /// Notes that no store knows of some permits. A replaced primary may issue further ones for a while.
    pub(super) fn note_unknown_permits(&mut self) {
        if self.cluster.feature_level() >= COUNTS_EXACTLY {
            let is_restoring = self.unsettled_restore().is_some();
            let last = if is_restoring { Micros::MAX } else { self.cluster.raft_time + LEASE_MAX };
            self.limits.former_ttls.set_last_unknown(last);
        }
    }

    /// Dates the unknown permits once a restore has settled, by when the old cluster's permits have ended.
    /// Call this after versions have settled.
    pub(super) fn follow_restore(&mut self) {
        if self.limits.former_ttls.last_unknown() == Some(Micros::MAX) {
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
