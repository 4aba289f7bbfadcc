//! One tenant's part of a history under one policy, and its limit at any time.

use super::history::{Action, Call, Change, History};
use quorate_quota::amount::{Micros, Rate, Scale, Tokens};
use quorate_quota::limit::{Algorithm, Limit, Period, Unit};
use quorate_quota::policy::{Division, Mode, OnPartition, OnStoreFailure, Policy};

/// "An answer within a second of a boundary may belong to either window."
pub const BOUNDARY: Micros = Micros::seconds(1);
/// A window that begins this soon after a change of mode may still have the former one.
pub const MODE_NOTICE: Micros = Micros::seconds(7);
const HOUR: Micros = Micros::seconds(3_600);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Bucket,
    Quota,
    Prepaid,
    Sliding,
    Permits,
}

/// Which way to take a time that is not certain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lean {
    Early,
    Late,
}

pub struct Bucket<'a> {
    pub history: &'a History,
    pub tenant: usize,
    /// The policy's number.
    pub number: usize,
    /// Its first version. Later ones differ in their size, rate, mode and reserve.
    pub policy: &'a Policy,
    pub kind: Kind,
    /// With their costs under this policy.
    pub calls: Vec<Call>,
    pub actions: Vec<&'a Action>,
}

impl Kind {
    #[must_use]
    pub fn of(policy: &Policy) -> Self {
        match policy.limit {
            Limit::Quota(quota) if quota.algorithm != Algorithm::FixedWindow => Self::Sliding,
            Limit::Quota(_) if policy.is_prepaid() => Self::Prepaid,
            Limit::Quota(_) => Self::Quota,
            Limit::Concurrent(_) => Self::Permits,
            _ => Self::Bucket,
        }
    }

    /// Whether it has fixed windows, or one that never ends.
    #[must_use]
    pub fn has_windows(self) -> bool {
        matches!(self, Self::Quota | Self::Prepaid)
    }
}

/// The burst, the quota or the permits.
#[must_use]
pub fn size_of(limit: &Limit) -> i64 {
    size_in(&mut limit.clone()).map_or(0, |size| size.cast_signed())
}

#[must_use]
pub fn resized(limit: &Limit, size: i64) -> Limit {
    let mut limit = limit.clone();
    size_in(&mut limit).into_iter().for_each(|own| *own = size.unsigned_abs());
    limit
}

fn size_in(limit: &mut Limit) -> Option<&mut u64> {
    match limit {
        Limit::TokenBucket(bucket) => Some(&mut bucket.burst),
        Limit::Quota(quota) => Some(&mut quota.quota),
        Limit::Concurrent(permits) => Some(&mut permits.permits),
        Limit::Unlimited | Limit::Exempt => None,
    }
}

impl<'a> Bucket<'a> {
    pub fn new(history: &'a History, tenant: usize, number: usize) -> Self {
        let policy = &history.policies[number];
        let restarts = policy.plans.is_some() && policy.period() == Some(Period::Calendar(Unit::Day));
        let concerns = |action: &&Action| {
            action.tenant.is_none_or(|of| of == tenant)
                && action.policy.is_none_or(|of| of == number)
                && match action.change {
                    Change::Restart => restarts,
                    Change::Suspend(_) => policy.plans.is_some(),
                    _ => true,
                }
        };
        let is_own = |call: &&Call| call.tenant == tenant && call.policies.contains(&number);
        let (calls, actions) = (history.calls.iter().filter(is_own), history.actions.iter().filter(concerns));
        let (calls, actions) = (calls.map(|call| call.under(number, policy)).collect(), actions.collect());
        Self { history, tenant, number, policy, kind: Kind::of(policy), calls, actions }
    }

    /// The call with this number, which must be one of its own.
    pub fn call(&self, number: usize) -> &Call {
        &self.calls[self.calls.partition_point(|call| call.number < number)]
    }

    /// Those that have begun by this time.
    pub fn actions_by(&self, at: Micros) -> impl DoubleEndedIterator<Item = &'a Action> {
        self.actions.iter().copied().filter(move |action| action.span.from <= at)
    }

    /// The tenant's limit, without top-ups. A starting credit is never lowered.
    pub fn limit_at(&self, at: Micros) -> Limit {
        let own = self.actions_by(at).rev().find_map(|action| match &action.change {
            Change::Plan(limit) => Some(limit.as_ref()),
            _ => None,
        });
        let credits = self.versions_by(at).filter(|_| self.kind == Kind::Prepaid);
        let usual = credits.max_by_key(|version| size_of(&version.limit)).unwrap_or(self.version_at(at));
        own.flatten().unwrap_or(&usual.limit).clone()
    }

    /// Zero unless it is a token bucket.
    pub fn rate_at(&self, at: Micros) -> Rate {
        if let Limit::TokenBucket(bucket) = self.limit_at(at) { bucket.rate() } else { Rate::ZERO }
    }

    pub fn is_suspended_at(&self, at: Micros) -> bool {
        let last = self.actions_by(at).rfind(|action| matches!(action.change, Change::Suspend(_)));
        last.is_some_and(|action| matches!(action.change, Change::Suspend(true)))
    }

    /// Whether its regions hold a kept part for `on_partition: keep`. A sole region needs none by default.
    pub fn plans_to_keep(&self) -> bool {
        self.policy.effective_on_partition() == OnPartition::Keep
            && (self.policy.on_partition.is_some() || self.history.regions.len() > 1)
    }

    /// Whether it has `on_fault: serve`.
    pub fn serves(&self) -> bool {
        self.policy.on_partition == Some(OnPartition::Local)
            && self.policy.on_store_failure == OnStoreFailure::AllowAndCount
    }

    /// The bucket without its last action by this time, if that gives the customer a larger plan.
    pub fn without_upgrade(&self, at: Micros) -> Option<Self> {
        let mut actions = Vec::from_iter(self.actions_by(at));
        let Change::Plan(Some(plan)) = &actions.pop()?.change else { return None };
        let former = Self { actions, calls: self.calls.clone(), ..*self };
        (!plan.amount()?.is_below(former.limit_at(at).amount()?)).then_some(former)
    }

    /// The policy as it was at first, and after each change that has begun by this time.
    pub fn versions_by(&self, at: Micros) -> impl DoubleEndedIterator<Item = &'a Policy> {
        let applied = self.actions_by(at).filter_map(|action| match &action.change {
            Change::Apply(next) => Some(&**next),
            _ => None,
        });
        [self.policy].into_iter().chain(applied)
    }

    pub fn version_at(&self, at: Micros) -> &'a Policy {
        self.versions_by(at).next_back().unwrap_or(self.policy)
    }

    /// When the layout was fixed that is in force `at` this time: its mode, reserve and weights. A quota's
    /// window keeps the layout that it began with, and a restart that of the calendar's window.
    pub fn layout_since(&self, at: Micros) -> Micros {
        let restart = self.actions_by(at).rfind(|action| matches!(action.change, Change::Restart));
        let (wall_start, began) = (self.history.wall_start, restart.map_or(at, |action| action.span.from));
        let window = (self.kind == Kind::Quota).then(|| self.policy.window_at(wall_start + began)).flatten();
        window.map_or(at, |window| window.start - wall_start)
    }

    /// The versions whose layout may be in force without a fault, the likelier one first.
    pub fn layouts_at(&self, at: Micros) -> [&'a Policy; 2] {
        let since = self.layout_since(at);
        [since, since - MODE_NOTICE].map(|at| self.version_at(at))
    }

    /// With the top-ups of the running window.
    pub fn size_at(&self, at: Micros) -> Tokens {
        let top_ups = self.actions_by(at).map(|action| match action.change {
            Change::TopUp(amount) if self.window_end(action.span.from, Lean::Late, at) > at => amount,
            _ => 0,
        });
        Tokens::whole(size_of(&self.limit_at(at)) + top_ups.sum::<i64>())
    }

    /// The shares that `quorate validate` prints. A window keeps its mode, so an answer says if it is split.
    pub fn division_at(&self, at: Micros, is_split: bool) -> Division {
        self.divided(if is_split { self.layouts_at(at)[0] } else { self.version_at(at) }, at, is_split)
    }

    /// The limit `at` this time, in the layout of this `version`.
    pub fn divided(&self, version: &Policy, at: Micros, is_split: bool) -> Division {
        let mut policy = Policy { scale: Scale::Micro, ..version.clone() };
        policy.limit = resized(&self.limit_at(at), self.size_at(at).floor());
        policy.mode = if is_split { Mode::Split } else { policy.mode };
        policy.divide(&self.history.regions).expect("a policy that is judged has a limit")
    }

    /// The length of a sliding window, or the lifetime of a permit.
    pub fn span(&self) -> Micros {
        match self.policy.limit {
            Limit::Quota(quota) => Micros::seconds(quota.per.seconds()),
            Limit::Concurrent(permits) => permits.ttl,
            _ => Micros::ZERO,
        }
    }

    /// The end of the fixed window that runs `at` this time, with the restarts that have begun by `now`.
    pub fn window_end(&self, at: Micros, lean: Lean, now: Micros) -> Micros {
        let wall_start = self.history.wall_start;
        let leaning = if lean == Lean::Late { at + BOUNDARY } else { at - BOUNDARY };
        let window = self.policy.window_at(wall_start + leaning).filter(|_| self.kind == Kind::Quota);
        // Days then begin on the hour of the restart.
        let next_day = |at: Micros| at - Micros((wall_start + at).0 % HOUR.0) + HOUR.mul_div(24, 1);
        let mut end = window.map_or(Micros::MAX, |window| window.end - wall_start);
        for Action { span, .. } in
            self.actions_by(now).filter(|action| matches!(action.change, Change::Restart))
        {
            end = match lean {
                Lean::Late if span.from <= at => next_day(span.to),
                Lean::Early if self.history.applied_at(*span) < at => next_day(span.from - BOUNDARY),
                _ => return end.min(span.from),
            };
        }
        end
    }
}
