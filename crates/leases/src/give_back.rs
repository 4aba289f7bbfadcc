//! Gives *withheld* tokens back to tenants, where that needs no operator. After a data loss or a policy
//! change, a quota counts tokens as spent if it cannot know whether they were.
//!
//! | a policy | gets back |
//! | --- | --- |
//! | with `on_store_failure: allow_and_count` | what data loss has taken. It admits everything while its store is away, so it prefers a token that passes twice to one that a tenant lacks. |
//! | with `usage` | what that proves to be unspent, after data loss or a change |
//!
//! Tokens withheld after a restore from a backup are left to the operator who restored it. The pool refuses a
//! proposal that finds nothing to give back, so it is safe to repeat.

use super::losses::Withheld;
use quorate_pool::{ChangeNote, GiveBack, GiveBackScope, Op, Pool, WithheldBy, Withholding};
use quorate_quota::amount::Micros;
use quorate_raft::Log;
use quorate_region::Region;
use quorate_region::pace::LastOccurrence;
use quorate_store::RegionStore;
use std::collections::BTreeSet;

/// The least time between two proposals to give tokens back.
const RETRY_AFTER: Micros = Micros::seconds(2);
/// How long a Raft follower waits for the leader to propose giving tokens back, before it does so itself. The
/// leader may be waiting for its own store.
const FOLLOWER_PROPOSES_AFTER: Micros = Micros::seconds(4);

/// Proposes to give withheld tokens back to the policies that need no operator for that.
#[derive(Debug, Default)]
pub(super) struct AutomaticGiveBack {
    proposed: LastOccurrence,
    due_since: Option<Micros>,
}

impl AutomaticGiveBack {
    pub(super) fn next(
        &mut self,
        region: &Region<impl Log, impl RegionStore>,
        withheld: Option<&Withheld>,
        now: Micros,
    ) -> Option<Op> {
        if self.proposed.is_within(RETRY_AFTER, now) {
            return None;
        }
        let is_current = region.id().is_some() && !region.core().link().is_cut_off();
        let Some(op) = withheld.filter(|_| is_current).and_then(|withheld| proposal(region, withheld)) else {
            self.due_since = None;
            return None;
        };
        if now < *self.due_since.get_or_insert(now) + FOLLOWER_PROPOSES_AFTER && !region.raft().is_leader() {
            return None;
        }
        self.proposed.set(now);
        Some(op)
    }
}

/// The operation that gives back what is due of the `withheld` tokens, if any is.
fn proposal(region: &Region<impl Log, impl RegionStore>, withheld: &Withheld) -> Option<Op> {
    let (pool, at) = (region.pool(), withheld.at);
    let give = |due: &[&Withholding], why: &str| {
        let lost: BTreeSet<&str> = due.iter().copied().flat_map(lost_in).collect();
        let reason = match lost.is_empty() {
            true => format!("{why}, after a change"),
            false => format!("{why}, after data loss in {}", Vec::from_iter(lost).join(", ")),
        };
        let note = ChangeNote {
            by: "quorate".into(),
            region: region.name().to_string(),
            at,
            reason,
            restores: None,
        };
        let policies = Vec::from_iter(due.iter().map(|part| part.id));
        (!policies.is_empty()).then(|| Box::new(GiveBack { policies, version: pool.version(), note }))
    };
    give(&due(&pool, withheld), "`allow_and_count`").map(|op| Op::GiveBack(op, GiveBackScope::All)).or_else(
        || {
            let is_proven =
                |part: &&Withholding| part.is_counted && part.lasts(at) && pool.may_reconcile(part.id);
            let proven = Vec::from_iter(withheld.parts.iter().filter(is_proven));
            give(&proven, "the usage shows it to be unspent")
                .map(|op| Op::GiveBack(op, GiveBackScope::Counted))
        },
    )
}

/// The withheld tokens of policies with `allow_and_count` that may be given back now.
fn due<'a>(pool: &Pool, withheld: &'a Withheld) -> Vec<&'a Withholding> {
    let is_settled = pool.unsettled_restore().is_none();
    let serving = pool.policies().filter(|view| {
        Withholding::ends_by_itself(view.policy) && (is_settled || view.policy.serves_through_faults())
    });
    let serving: BTreeSet<u32> = serving.map(|view| view.id).collect();
    // A restored pool lacks usage until the regions have reported it again.
    if serving.is_empty() || pool.members().any(|member| pool.awaits_recount(member.id)) {
        return Vec::new();
    }
    let is_due = |part: &&Withholding| {
        let is_loss = lost_in(part).next().is_some() && !part.causes.contains(&WithheldBy::Restore);
        serving.contains(&part.id) && is_loss && part.can_be_given_back && part.lasts(withheld.at)
    };
    withheld.parts.iter().filter(is_due).collect()
}

/// The regions whose data loss has caused this `part` to be withheld.
fn lost_in(part: &Withholding) -> impl Iterator<Item = &str> {
    part.causes.iter().filter_map(|cause| match cause {
        WithheldBy::DataLoss(region) => Some(&**region),
        WithheldBy::Change | WithheldBy::Restore => None,
    })
}
