//! Keeps the [`Schedule`] of each quota, which says which layout applies to which windows. A *layout* is the
//! rule that divides a limit of any size into the regions' reserves and the pool.
//!
//! A changed layout is first *proposed*. Once all regions have acknowledged it, the pool *decides* that it
//! begins with the first window that no region had entered by then.
//!
//! A quota has no schedule while [caps](super::legacy::caps) of an earlier release concern its running
//! windows. Prepaid credit has no next window, and so never has a schedule. An *anchor* is the time from
//! which a customer's own quota windows are counted.

use super::calendars::RegionsLateForZoneChange;
use super::cluster::Cluster;
use super::entry::RegionId;
use super::members::Members;
use super::policies::Policies;
use super::policies::slot::PolicySlot;
use super::windows::{WINDOW_MAX_PERCENT, WindowsUntil, latest_usable_window_start};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::{Limit, Period, Quota, Unit};
use quorate_quota::policy::{Policy, Schedule, Share, WindowLayout};
use serde::{Deserialize, Serialize};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

/// A proposed layout begins at least this much later, so that the regions have time to acknowledge it.
const LAYOUT_NOTICE_MIN: Micros = Micros::seconds(5);
/// A proposed layout that is still undecided this soon before it would begin is postponed, so that connected
/// regions always know a window's layout.
const LAYOUT_DECIDED_AHEAD: Micros = Micros::seconds(2);
/// The least time from now to which an undecided layout is postponed.
const POSTPONED_BY: Micros = Micros::seconds(30);
/// Once a schedule has this many layouts, a new one begins only with a calendar window, even for customers
/// with an anchor. That limits the number of layouts.
const LAYOUTS_MANY: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Schedules {
    /// The schedules by policy id, one for each window period (such as day or month) that the policy has had.
    /// Each period has its own buckets, and the policy may go back to a former one.
    quotas: BTreeMap<u32, Vec<QuotaSchedule>>,
    /// Whether a schedule may have an undecided layout. If false, none has.
    has_proposals: bool,
}

/// The schedule of one policy's windows of one period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct QuotaSchedule {
    schedule: Schedule,
    /// The policy's quota, as it was last in force with this period.
    quota: Quota,
    /// A larger quota that the policy had before it was lowered, and the windows to which that still matters.
    lowered_from: Option<(u64, WindowsUntil)>,
    /// Set while the policy in force has another period or is removed: the windows that regions may still be
    /// using.
    dormant: Option<WindowsUntil>,
}

impl Schedules {
    /// The schedule of the quota in force.
    pub(super) fn of(&self, slot: &PolicySlot) -> Option<&Schedule> {
        Some(&self.find(slot.id, slot.policy()?)?.schedule)
    }

    fn find(&self, id: u32, policy: &Policy) -> Option<&QuotaSchedule> {
        self.quotas.get(&id)?.iter().find(|known| Some(known.quota.per) == policy.period())
    }

    /// Whether the policy has schedules, which replace the caps of earlier releases.
    pub(super) fn governs(&self, id: u32) -> bool {
        self.quotas.contains_key(&id)
    }

    /// The largest share that the region had before the quota was lowered, and the windows to which that
    /// applies.
    pub(super) fn largest_share(
        &self,
        slot: &PolicySlot,
        region: RegionId,
    ) -> Option<(WindowsUntil, Tokens)> {
        let policy = slot.policy()?;
        let known = self.find(slot.id, policy)?;
        let (quota, until) = known.lowered_from?;
        let limit = Limit::Quota(Quota { quota, ..known.quota });
        let largest = known.schedule.shares(&limit, policy.scale, region.0.into()).max_by_key(Share::cap)?;
        Some((until, largest.cap()))
    }

    /// Gives a schedule to each quota that lacks one. For a policy that has never had one, `hand_over`
    /// returns the largest quota of its running windows, or `None` if it cannot have a schedule yet.
    pub(super) fn start(
        &mut self,
        policies: &Policies,
        members: &Members,
        mut hand_over: impl FnMut(&PolicySlot) -> Option<u64>,
    ) {
        let all = || policies.slots().filter_map(|slot| Some((slot, slot.latest_policy()?)));
        let by_name = LazyCell::new(|| BTreeSet::from_iter(all().map(|(of, p)| (p.counting_name(), of.id))));
        for (slot, policy) in all() {
            let (Some(quota), None) = (quota_of(policy), self.find(slot.id, policy)) else { continue };
            let Some(largest) = self.governs(slot.id).then_some(0).or_else(|| hand_over(slot)) else {
                continue;
            };
            // Buckets that two policies share have one layout.
            let sharing = by_name.range((policy.counting_name(), 0)..=(policy.counting_name(), slot.id));
            let schedule = match sharing.rev().find_map(|(_, id)| self.find(*id, policy)) {
                Some(shared) => shared.schedule.clone(),
                None => Schedule::new(layout_of(policy, members)),
            };
            let lowered_from = (largest > quota.quota).then_some((largest, WindowsUntil::Unsettled));
            let scheduled = QuotaSchedule { schedule, quota, lowered_from, dormant: None };
            self.quotas.entry(slot.id).or_default().push(scheduled);
        }
    }

    /// Treats the running windows of the selected policies as spent. See [`Schedule::exhaust`].
    pub(super) fn exhaust(&mut self, of_policy: impl Fn(u32) -> bool) {
        for known in self.quotas.iter_mut().filter(|(id, _)| of_policy(**id)).flat_map(|(_, all)| all) {
            known.schedule.exhaust();
            known.dormant = known.dormant.and(Some(WindowsUntil::Unsettled));
        }
    }

    /// Proposes each quota's new layout. Call this after policies or members have changed, at cluster time
    /// `now`.
    pub(super) fn after_change(&mut self, policies: &Policies, members: &Members, now: Micros) {
        let absent = absent(members);
        for (_, known, in_force) in self.all_mut(policies) {
            known.schedule.note_absent(&absent);
            let Some((policy, quota)) = in_force.zip(in_force.and_then(quota_of)) else {
                known.schedule.withdraw();
                known.dormant.get_or_insert(WindowsUntil::Unsettled);
                continue;
            };
            if quota.quota < known.quota.quota {
                let earlier = known.lowered_from.map_or(0, |(from, _)| from);
                known.lowered_from = Some((earlier.max(known.quota.quota), WindowsUntil::Unsettled));
            }
            (known.quota, known.dormant) = (quota, None);
            let not_before = boundary(policy, &known.schedule, now + LAYOUT_NOTICE_MIN);
            known.schedule.propose(layout_of(policy, members), policies.version(), not_before);
        }
        self.note_proposals();
    }

    /// Fixes the first window of each proposed layout that all regions have acknowledged, and postpones the
    /// others if they are about to begin.
    pub(super) fn decide(
        &mut self,
        policies: &Policies,
        late_regions: &RegionsLateForZoneChange,
        cluster: &Cluster,
    ) {
        if !self.has_proposals {
            return;
        }
        let (now, reached) = (cluster.now().unwrap_or_default(), cluster.latest_region_time());
        // A region that has missed a change of time zone has already spent its reserve for some later
        // windows.
        let furthest =
            |id| cluster.holders().filter_map(|m| late_regions.until(id, m.id)).chain([reached?]).max();
        for (id, QuotaSchedule { schedule, .. }, in_force) in self.all_mut(policies) {
            let Some((policy, version)) = in_force.zip(schedule.awaited_version()) else { continue };
            if let Some(furthest) = furthest(id).filter(|_| policies.unacked(version).next().is_none()) {
                schedule.postpone(boundary(policy, schedule, latest_usable_window_start(furthest)));
                schedule.decide();
            } else if !schedule.is_exhausted()
                && schedule.newest_layout_start().is_some_and(|from| from <= now + LAYOUT_DECIDED_AHEAD)
            {
                schedule.postpone(boundary(policy, schedule, now + POSTPONED_BY));
            }
        }
        self.note_proposals();
    }

    /// Drops the state that concerns only windows that have ended by cluster time `now`.
    pub(super) fn drop_ended(&mut self, policies: &Policies, now: Micros, furthest: Option<Micros>) {
        let settled = match furthest {
            Some(time) if policies.is_settled() => {
                WindowsUntil::Before(latest_usable_window_start(time) + Micros(1))
            }
            _ => WindowsUntil::Unsettled,
        };
        self.quotas.retain(|id, all| {
            all.retain_mut(|known| {
                let oldest = now - known.quota.per.shortest().percent(WINDOW_MAX_PERCENT);
                let untils = known.lowered_from.iter_mut().map(|(_, until)| until).chain(&mut known.dormant);
                untils.for_each(|until| *until = settled.min(*until));
                if let Some(WindowsUntil::Before(time)) = known.dormant {
                    known.schedule.end_exhaustion(time);
                }
                known.schedule.forget_before(oldest);
                known.lowered_from.take_if(|(_, until)| *until <= WindowsUntil::Before(oldest));
                known.dormant.is_none_or(|until| WindowsUntil::Before(oldest) < until)
            });
            policies.slot(*id).is_some()
        });
    }

    /// Adjusts all schedules when cluster time is set back to `now`. See [`Schedule::set_back`].
    pub(super) fn set_back(&mut self, now: Micros) {
        self.quotas.values_mut().flatten().for_each(|known| known.schedule.set_back(now));
    }

    /// Returns the tokens that the policy's schedule withholds of running windows. See
    /// [`Schedule::give_back`].
    pub(super) fn give_back(&mut self, id: u32, now: Micros) {
        let in_force = self.quotas.get_mut(&id).into_iter().flatten().filter(|known| known.dormant.is_none());
        in_force.for_each(|known| known.schedule.give_back(now));
    }

    /// Every schedule with its policy's id, and with the policy if that still has the schedule's period.
    fn all_mut<'a>(
        &'a mut self,
        policies: &'a Policies,
    ) -> impl Iterator<Item = (u32, &'a mut QuotaSchedule, Option<&'a Policy>)> {
        self.quotas.iter_mut().flat_map(move |(id, all)| {
            all.iter_mut().map(move |known| {
                let policy = policies.policy(*id).map(|policy| &**policy);
                let in_force = policy.filter(|policy| policy.period() == Some(known.quota.per));
                (*id, known, in_force)
            })
        })
    }

    fn note_proposals(&mut self) {
        self.has_proposals =
            self.quotas.values().flatten().any(|known| known.schedule.awaited_version().is_some());
    }
}

/// The policy's quota, if it has windows that end.
fn quota_of(policy: &Policy) -> Option<Quota> {
    match policy.limit {
        Limit::Quota(quota) if policy.period().is_some() && !policy.is_prepaid() => Some(quota),
        _ => None,
    }
}

/// The ids of the members that serve no callers: witnesses, and leaving or removed regions.
fn absent(members: &Members) -> BTreeSet<usize> {
    members.all().filter(|member| !member.serves()).map(|member| member.id.0.into()).collect()
}

fn layout_of(policy: &Policy, members: &Members) -> WindowLayout {
    WindowLayout::new(members.layout(policy), policy.wait, absent(members))
}

/// The first time after `time` at which a new layout may begin: the end of the calendar window. If customers
/// may have anchors, their windows begin at any hour, so the next full hour is enough.
fn boundary(policy: &Policy, schedule: &Schedule, time: Micros) -> Micros {
    if schedule.is_exhausted() {
        return time + Micros(1);
    }
    let end = policy.window_at(time).map_or(time, |window| window.end);
    let may_have_anchors =
        policy.plans.is_some() && policy.period().is_some_and(|period| period.follows_anchors());
    if may_have_anchors && schedule.layouts().count() < LAYOUTS_MANY {
        return end.min(Period::Calendar(Unit::Hour).window_on(None, time).end);
    }
    end
}
