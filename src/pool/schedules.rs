//! Keeps the [`Schedule`] of each quota, and decides with which window a new layout begins: the first that no
//! region had entered when all had acknowledged it.
//!
//! A quota has no schedule while [caps](super::windows) from an earlier release or a restore concern its
//! running windows. Prepaid credit has no next window, and so none at all.

use super::capacity::PoolCapacity;
use super::entry::RegionId;
use super::members::{Member, MemberPhase, Members};
use super::policies::Policies;
use super::policies::slot::PolicySlot;
use super::windows::{WINDOW_MAX_PERCENT, last_start};
use crate::quota::amount::{Micros, Tokens};
use crate::quota::bucket::BucketId;
use crate::quota::customers::Book;
use crate::quota::limit::{Limit, Period, Quota, Unit};
use crate::quota::policy::{Policy, Schedule, Share, WindowLayout};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// A proposal leaves the regions this long to acknowledge it.
const FIRST_NOTICE: Micros = Micros::seconds(5);
/// One that is undecided this soon before it would begin is postponed, so that connected regions always
/// know a window's layout.
const DECIDED_AHEAD: Micros = Micros::seconds(2);
const POSTPONED_BY: Micros = Micros::seconds(30);
/// Beyond this many layouts, customers with an anchor wait for the calendar too. That limits their number.
const LAYOUTS_MANY: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Schedules {
    /// By policy id, one for each period. Another period has other buckets, and a former one may return.
    quotas: BTreeMap<u32, Vec<Scheduled>>,
    /// False only if no schedule has a proposal.
    has_proposals: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Scheduled {
    schedule: Schedule,
    /// The policy's quota, as it was last in force with this period.
    quota: Quota,
    /// A larger quota that it has had.
    lowered_from: Option<(Quota, Until)>,
    /// Set while the policy has no windows of this period.
    dormant: Option<Until>,
}

/// The windows that something former concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Until {
    /// All, since a region may still go by it.
    Unsettled,
    /// Those that start before this cluster time.
    Before(Micros),
}

impl Until {
    fn settle(&mut self, before: Option<Micros>) {
        if let (Self::Unsettled, Some(before)) = (*self, before) {
            *self = Self::Before(before);
        }
    }

    fn time(self) -> Micros {
        if let Self::Before(time) = self { time } else { Micros::MAX }
    }
}

impl Schedules {
    /// The schedule of the quota in force.
    pub(super) fn of(&self, slot: &PolicySlot) -> Option<&Schedule> {
        Some(&self.find(slot.id, slot.policy()?)?.schedule)
    }

    fn find(&self, id: u32, policy: &Policy) -> Option<&Scheduled> {
        self.quotas.get(&id)?.iter().find(|known| Some(known.quota.per) == policy.period())
    }

    /// Whether schedules have taken the place of the policy's caps.
    pub(super) fn governs(&self, id: u32) -> bool {
        self.quotas.contains_key(&id)
    }

    pub(super) fn has_proposals(&self) -> bool {
        self.has_proposals
    }

    /// The capacity of a bucket, in the window that begins at `start`.
    pub(super) fn capacity<'a>(
        &self,
        book: &Book,
        slot: &'a PolicySlot,
        bucket: BucketId,
        start: impl FnOnce() -> Option<Micros>,
    ) -> Option<PoolCapacity<'a>> {
        let (schedule, policy) = self.of(slot).zip(slot.policy())?;
        let limit = book.limit(policy, bucket).unwrap_or_else(|| policy.limit.clone());
        let holdings = schedule.holdings(&limit, policy.scale, start().unwrap_or_default())?;
        let (rate, burst) = holdings.pool;
        Some(PoolCapacity { division: Cow::Owned(holdings.division), rate, burst, ..slot.capacity()? })
    }

    /// The most that the region has had of a lowered quota, in the windows that start before a cluster time.
    pub(super) fn largest_share(&self, slot: &PolicySlot, region: RegionId) -> Option<(Micros, Tokens)> {
        let policy = slot.policy()?;
        let known = self.find(slot.id, policy)?;
        let (quota, until) = known.lowered_from?;
        let limit = Limit::Quota(quota);
        let largest = known.schedule.shares(&limit, policy.scale, region.0.into()).max_by_key(Share::cap)?;
        Some((until.time(), largest.cap()))
    }

    /// Starts the missing schedules. `is_free` says whether no caps concern a policy that has had none.
    pub(super) fn start(&mut self, policies: &Policies, members: &Members, is_free: impl Fn(u32) -> bool) {
        let mut ids = None;
        for (id, policy, _) in policies.iter() {
            let Some(quota) = quota_of(policy) else { continue };
            if self.find(id, policy).is_some() || !self.governs(id) && !is_free(id) {
                continue;
            }
            // Buckets that two policies share have one layout.
            let shared = policy.counted_as.as_ref().and_then(|name| {
                let by_name =
                    || policies.iter().map(|(id, policy, _)| (&policy.name, id)).collect::<BTreeMap<_, _>>();
                Some(self.find(*ids.get_or_insert_with(by_name).get(name)?, policy)?.schedule.clone())
            });
            let schedule = shared.unwrap_or_else(|| Schedule::new(layout_of(policy, members)));
            self.quotas.entry(id).or_default().push(Scheduled {
                schedule,
                quota,
                lowered_from: None,
                dormant: None,
            });
        }
    }

    /// Call this after policies or members have changed, at cluster time `now`.
    pub(super) fn after_change(&mut self, policies: &Policies, members: &Members, now: Micros) {
        let absent = absent(members);
        for (_, known, in_force) in self.all_mut(policies) {
            known.schedule.note_absent(&absent);
            let Some((policy, quota)) = in_force.zip(in_force.and_then(quota_of)) else {
                known.schedule.withdraw();
                known.dormant.get_or_insert(Until::Unsettled);
                continue;
            };
            if quota.quota < known.quota.quota {
                let earlier =
                    known.lowered_from.map(|(from, _)| from).filter(|from| from.quota > known.quota.quota);
                known.lowered_from = Some((earlier.unwrap_or(known.quota), Until::Unsettled));
            }
            (known.quota, known.dormant) = (quota, None);
            let not_before = boundary(policy, &known.schedule, now + FIRST_NOTICE);
            known.schedule.propose(layout_of(policy, members), policies.version(), not_before);
        }
        self.note_proposals();
    }

    /// Decides or postpones the proposals at cluster time `now`. `furthest` is the latest time at which a
    /// region may have used a policy's shares before its acknowledgement, if that is known.
    pub(super) fn decide(
        &mut self,
        policies: &Policies,
        now: Micros,
        furthest: impl Fn(u32) -> Option<Micros>,
    ) {
        for (id, Scheduled { schedule, .. }, in_force) in self.all_mut(policies) {
            let Some((policy, version)) = in_force.zip(schedule.awaited_version()) else { continue };
            if let Some(furthest) = furthest(id).filter(|_| policies.unacked(version).next().is_none()) {
                schedule.postpone(boundary(policy, schedule, last_start(furthest)));
                schedule.decide();
            } else if schedule.newest_from().is_some_and(|from| from <= now + DECIDED_AHEAD) {
                schedule.postpone(boundary(policy, schedule, now + POSTPONED_BY));
            }
        }
        self.note_proposals();
    }

    /// Drops what concerns no window that runs at cluster time `now`.
    pub(super) fn drop_ended(&mut self, policies: &Policies, now: Micros, furthest: Option<Micros>) {
        let settled_before =
            furthest.filter(|_| policies.is_settled()).map(|time| last_start(time) + Micros(1));
        self.quotas.retain(|id, all| {
            all.retain_mut(|known| {
                let oldest = now - known.quota.per.shortest().percent(WINDOW_MAX_PERCENT);
                let untils = known.lowered_from.iter_mut().map(|(_, until)| until).chain(&mut known.dormant);
                untils.for_each(|until| until.settle(settled_before));
                known.schedule.forget_before(oldest);
                known.lowered_from.take_if(|(_, until)| until.time() <= oldest);
                known.dormant.is_none_or(|until| oldest < until.time())
            });
            policies.slot(*id).is_some()
        });
    }

    /// See [`Schedule::give_back`].
    pub(super) fn give_back(&mut self, id: u32, now: Micros) {
        let in_force = self.quotas.get_mut(&id).into_iter().flatten().filter(|known| known.dormant.is_none());
        in_force.for_each(|known| known.schedule.give_back(now));
    }

    /// Each with its policy's id, and the policy if that has its period.
    fn all_mut<'a>(
        &'a mut self,
        policies: &'a Policies,
    ) -> impl Iterator<Item = (u32, &'a mut Scheduled, Option<&'a Policy>)> {
        self.quotas.iter_mut().flat_map(move |(id, all)| {
            all.iter_mut().map(move |known| {
                let policy = policies.quota(*id).map(|(policy, _)| policy);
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

fn serves(member: &Member) -> bool {
    member.phase == MemberPhase::Active && !member.witness
}

fn absent(members: &Members) -> BTreeSet<usize> {
    members.all().filter(|member| !serves(member)).map(|member| member.id.0.into()).collect()
}

fn layout_of(policy: &Policy, members: &Members) -> WindowLayout {
    let weights = members.all().map(|member| if serves(&member) { policy.weight(&member.name) } else { 0 });
    WindowLayout::new(policy.layout(weights.collect()), policy.wait, absent(members))
}

/// The first time after `time` at which a layout may begin. Anchored windows begin at any hour.
fn boundary(policy: &Policy, schedule: &Schedule, time: Micros) -> Micros {
    let end = policy.window_at(time).map_or(time, |window| window.end);
    let may_have_anchors =
        policy.plans.is_some() && policy.period().is_some_and(|period| period.follows_anchors());
    if may_have_anchors && schedule.layouts().count() < LAYOUTS_MANY {
        return end.min(Period::Calendar(Unit::Hour).window_on(None, time).end);
    }
    end
}
