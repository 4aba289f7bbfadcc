//! The bound of a pooled sliding limit, from every spend at its true time. Sizes come from the policy and the
//! customer's terms, not from the pool's division.
//!
//! - W1: no span of one window admits more than the limit and its overshoot.
//! - W2: none would if callers took all free slots of the stores and the pool at this instant.
//!
//! | event | allows, until a window after |
//! | --- | --- |
//! | a change of the policy | the former size, until it has settled |
//! | a change of the customer | the former size, until the cluster has healed |
//! | a refund | its amount |
//! | a correction, an operator's give-back, a policy that returns | the limit once more |
//! | a give-back by `allow_and_count` | the same, but only once for each loss of data |
//! | `on_partition: local` | the limit once more for each dataset, or for each region that is away |

use super::absences::FITS_WITHIN;
use crate::lock::lock;
use crate::policies::sliding::{self, NAME, TENANT};
use crate::store::spent::Spent;
use crate::violation::Violation;
use quorate_pool::{GiveBackScope, Op, Pool, RegionId};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_quota::limit::Amount;
use quorate_quota::policy::{Fraction, Mode, OnPartition, OnStoreFailure, Policy};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;

/// In Raft time, stores may use the leases that an operator forgives for a liveness and a failover's grace.
const FORGIVEN_FOR: Micros = Micros::seconds(45);

#[derive(Debug, Default)]
pub struct SlidingChecker(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    buckets: BTreeMap<BucketId, Watched>,
    /// The bucket of the policy in force.
    current: Option<BucketId>,
    is_healed: bool,
    losses: Losses,
    admissions: u64,
    violation: Option<Violation>,
}

/// Finds the entries in which a policy may give back by itself.
#[derive(Debug, Default)]
struct Losses {
    /// A policy that starts new counts lacks the lost reserves again.
    policy: Option<u32>,
    /// The regions and datasets that began with a loss.
    known: BTreeSet<(RegionId, u64)>,
    /// How many of them no gift has answered.
    open: usize,
    /// As of the previous entry.
    serves: bool,
    given_back_at: Option<Micros>,
}

impl Losses {
    /// Whether these `ops` have given back with good reason, and without an operator.
    fn gives_back(&mut self, ops: &[Op], pool: &Pool) -> bool {
        let view = pool.policies().find(|view| &*view.policy.name == NAME);
        if self.policy != view.map(|view| view.id) {
            *self = Self { policy: view.map(|view| view.id), ..Self::default() };
        }
        for member in pool.members() {
            let has_gap = pool.cluster().gaps(member.id).is_some_and(|gaps| gaps.store.is_some());
            let lost = pool.cluster().dataset_id(member.id).filter(|_| has_gap);
            self.open += usize::from(lost.is_some_and(|data| self.known.insert((member.id, data))));
        }
        let serves = view.is_some_and(|view| view.policy.on_store_failure == OnStoreFailure::AllowAndCount);
        let at = view.and_then(|view| pool.limits().given_back_at(view.id));
        let has_served = std::mem::replace(&mut self.serves, serves);
        let has_given = std::mem::replace(&mut self.given_back_at, at) < at;
        let is_unasked =
            ops.iter().any(|op| matches!(op, Op::GiveBack(_, GiveBackScope::All)) && !is_operators_gift(op));
        let is_lawful = is_unasked && has_given && (serves || has_served) && self.open > 0;
        self.open -= usize::from(is_lawful);
        is_lawful
    }
}

/// The simulated operator signs nothing.
fn is_operators_gift(op: &Op) -> bool {
    matches!(op, Op::SetBucket(_))
        || matches!(op, Op::GiveBack(give, GiveBackScope::All) if give.note.by.is_empty())
}

#[derive(Debug, Default)]
struct Watched {
    window: Micros,
    spends: VecDeque<(Micros, Spent)>,
    /// Each with the time until which it was in force.
    terms: Vec<(SlidingTerms, Micros)>,
    /// Each allows the limit once more: until this Raft time, which came at this true time.
    gifts: Vec<(Micros, Micros)>,
    /// The regions whose leases the others may have used, each with the last true time of that.
    away: BTreeMap<RegionId, Micros>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SlidingTerms {
    size: Tokens,
    overshoot: Fraction,
    is_local: bool,
}

/// The tenant's limit under a sliding `policy`.
pub fn size_of(policy: &Policy, pool: &Pool) -> Tokens {
    let sold = || {
        let (plans, terms) =
            (policy.plans.as_ref()?, pool.customers().get(CustomerId::of(TENANT))?.terms.as_ref()?);
        terms.limits.first().map(|(_, own)| own).or_else(|| plans.amounts.get(terms.plan.as_ref()?)).copied()
    };
    match sold().or(policy.limit.amount()) {
        Some(Amount::Quota(size)) => Tokens(size.cast_signed()),
        _ => Tokens::ZERO,
    }
}

impl SlidingChecker {
    /// Reads the `pool` after these `ops`.
    pub fn committed(&self, now: Micros, ops: &[Op], pool: &Pool) {
        let inner = &mut *lock(&self.0);
        let gives_back = inner.losses.gives_back(ops, pool);
        let policy =
            pool.policies().map(|view| view.policy).find(|p| &*p.name == NAME && p.mode != Mode::Split);
        let before = std::mem::replace(&mut inner.current, policy.map(|policy| sliding::bucket(policy)));
        let Some((policy, bucket)) = policy.zip(inner.current) else { return };
        let has_returned = before != inner.current && inner.buckets.contains_key(&bucket);
        let watched = inner.buckets.entry(bucket).or_default();
        watched.window = policy.slides_over().unwrap_or_default();
        let away = pool.cluster().away(pool.raft_time());
        watched.away.extend(away.map(|region| (region, now + FITS_WITHIN)));
        let gifts = ops.iter().filter(|op| is_operators_gift(op)).count() + usize::from(gives_back);
        let gift = (pool.raft_time() + FORGIVEN_FOR, Micros::MAX);
        watched.gifts.extend(std::iter::repeat_n(gift, gifts + usize::from(has_returned)));
        if pool.is_settled() && (policy.plans.is_none() || inner.is_healed) {
            watched.settle(now, pool.raft_time());
        }
        let terms = SlidingTerms {
            size: size_of(policy, pool),
            overshoot: if let Mode::Approximate { max_overshoot } = policy.mode {
                max_overshoot
            } else {
                Fraction::NONE
            },
            is_local: policy.on_partition == Some(OnPartition::Local),
        };
        watched.terms.retain(|(known, _)| *known != terms);
        watched.terms.push((terms, Micros::MAX));
    }

    /// From now on every region knows the customer's terms.
    pub fn healed(&self) {
        lock(&self.0).is_healed = true;
    }

    /// Checks W1. Nobody admits reported usage.
    pub fn spent(&self, now: Micros, spent: &Spent) {
        let inner = &mut *lock(&self.0);
        let Some(watched) = inner.buckets.get_mut(&spent.bucket) else { return };
        if spent.cost < Tokens::ZERO {
            watched.spends.push_back((now, *spent));
        } else if spent.cost.is_positive() && !spent.reported {
            watched.spends.push_back((now, *spent));
            inner.admissions += 1;
            inner.check("W1", now, spent.bucket, &[]);
        }
    }

    /// Checks W2.
    pub fn could_spend(&self, now: Micros, bucket: BucketId, free: &[Tokens]) {
        lock(&self.0).check("W2", now, bucket, free);
    }

    #[must_use]
    pub fn admissions(&self) -> u64 {
        lock(&self.0).admissions
    }

    #[must_use]
    pub fn violation(&self) -> Option<Violation> {
        lock(&self.0).violation.clone()
    }
}

impl Inner {
    fn check(&mut self, name: &str, now: Micros, bucket: BucketId, free: &[Tokens]) {
        let Some(watched) = self.buckets.get_mut(&bucket) else { return };
        watched.forget_until(now - watched.window);
        let used: Tokens = watched.spends.iter().map(|(_, spent)| spent.cost).sum();
        let (allowed, window) = (watched.allowed(), watched.window.ceil_seconds());
        if used + free.iter().copied().sum() > allowed {
            let message =
                format!("{name}: {} admitted in {window} s and {free:?} free exceed {}", used.0, allowed.0);
            self.violation.get_or_insert(Violation { at: now, message });
        }
    }
}

impl Watched {
    fn settle(&mut self, now: Micros, raft_time: Micros) {
        let gifts = self.gifts.iter_mut().filter(|(due, _)| *due <= raft_time).map(|(_, until)| until);
        for until in self.terms.iter_mut().map(|(_, until)| until).chain(gifts) {
            *until = now.min(*until);
        }
    }

    fn forget_until(&mut self, start: Micros) {
        self.spends.drain(..self.spends.partition_point(|(at, _)| *at <= start));
        self.terms.retain(|(_, until)| *until > start);
        self.gifts.retain(|(_, until)| *until > start);
        self.away.retain(|_, until| *until > start);
    }

    fn allowed(&self) -> Tokens {
        let terms = || self.terms.iter().map(|(terms, _)| terms);
        let size = terms().map(|terms| terms.size).max().unwrap_or_default();
        let overshoot = terms().map(|terms| terms.overshoot.of_tokens(size)).max().unwrap_or_default();
        let datasets = || self.spends.iter().map(|(_, spent)| spent.data).collect::<BTreeSet<_>>().len();
        let alone = if terms().any(|terms| terms.is_local) { datasets().max(self.away.len()) } else { 0 };
        (size + overshoot).mul_div(1 + self.gifts.len() as i64, 1) + size.mul_div(alone as i64, 1)
    }
}
