//! Works out the earlier limits of a token bucket, as far as this daemon has seen them. This is needed only
//! where one region serves.
//!
//! The *store* is the region's Redis, or its in-memory substitute. The *reserve* is the part of a limit that
//! a region may spend without a lease. A *layout* says how a limit is divided between the pool and the
//! regions' reserves.
//!
//! A policy keeps its former versions, and a customer its former *terms* (its plan and its own limits).
//! Together they give a bucket's [`LimitChanges`]. With those, the store refills the bucket at each earlier
//! rate for as long as that rate applied.

use super::former::{FormerPolicy, FormerValues, LimitChanges};
use super::one::{ActivePolicy, pool_rate_of};
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::{CapacityMoves, KEEP_MAX, ReserveHistory, ReserveShape, Slowdowns};
use quorate_quota::customers::{CustomerId, CustomerTerms, Customers, EntryChange, SharedMap, limit_of};
use quorate_quota::limit::Limit;
use quorate_quota::policy::{Layouts, Mode, Policy};
use std::sync::Arc;

/// The most former plans and limits that are remembered, for all customers together. Beyond that all are
/// forgotten, as they are at a restart.
const TERMS_MAX: usize = 65_536;
/// An upper bound on how long a store keeps a bucket after it is full.
const LINGER_MAX: Micros = Micros::seconds(60);

/// The list of former versions for a `policy` that replaces the `former` one at the time `now`. `layouts` are
/// those of the `former` policy.
pub(super) fn versions(
    (former, layouts): (&ActivePolicy, Option<&Layouts>),
    policy: &ActivePolicy,
    now: Micros,
) -> FormerValues<FormerPolicy> {
    let (old, new) = (&former.policy, &policy.policy);
    if !tracks_limit_changes(former) || !tracks_limit_changes(policy) {
        FormerValues::default()
    } else if (&old.limit, &old.plans, layout(old)) == (&new.limit, &new.plans, layout(new)) {
        former.versions.clone()
    } else {
        let version =
            FormerPolicy { policy: Arc::clone(old), shape: former.shape, layouts: layouts.cloned() };
        former.versions.with(now, version)
    }
}

/// The earlier plans and limits of each customer whose plan or limits have changed.
#[derive(Clone, Debug, Default)]
pub struct PlanChanges {
    by_customer: SharedMap<CustomerId, FormerValues<CustomerTerms>>,
    size: usize,
}

impl PlanChanges {
    /// A copy that also records the former terms of each customer whose plan or limits differ between
    /// `before` and `next`, as changed at `now`.
    pub(super) fn updated(&self, before: &Customers, next: &Customers, now: Micros) -> Self {
        let Some(changes) = next.changes_since(before.revision()) else { return Self::default() };
        let mut all = if self.size < TERMS_MAX { self.clone() } else { Self::default() };
        for change in changes {
            let EntryChange::Customer(id, _) = change else { continue };
            let [old, new] =
                [before, next].map(|customer_map| terms_in(customer_map, id).cloned().unwrap_or_default());
            let known = all.by_customer.get(&id).cloned().unwrap_or_default();
            if (&old.plan, &old.limits) != (&new.plan, &new.limits) && known.before(now).is_none() {
                let former = known.with(now, old);
                all.size += former.0.len() - known.0.len();
                all.by_customer.insert_cow(id, former);
            }
        }
        all
    }

    /// The earlier limits of a customer's bucket. `None` if they equal those of the `shared` policy's own
    /// limit.
    pub(super) fn past_of<'a>(
        &'a self,
        shared: &'a ActivePolicy,
        customer_map: &'a Customers,
        id: CustomerId,
    ) -> Option<BucketLimitHistory<'a>> {
        if !tracks_customer_limits(shared) {
            return None;
        }
        let former_terms = self.by_customer.get(&id);
        if former_terms.is_none() && shared.versions.0.is_empty() {
            return None;
        }
        let past = BucketLimitHistory::new(shared, terms_in(customer_map, id), former_terms);
        (!past.has_same_limits(&BucketLimitHistory::new(shared, None, None))).then_some(past)
    }
}

fn terms_in(customer_map: &Customers, id: CustomerId) -> Option<&CustomerTerms> {
    customer_map.get(id)?.terms.as_ref()
}

/// The limits that one bucket has had.
pub(super) struct BucketLimitHistory<'a> {
    /// The periods in which the bucket had an earlier limit, oldest first. Each period's limit or layout
    /// differs from the next one's.
    periods: Vec<LimitPeriod<'a>>,
    present: Limit,
}

/// A span of time, ending at `until`, in which a bucket had one earlier limit.
struct LimitPeriod<'a> {
    until: Micros,
    limit: Limit,
    policy: &'a Policy,
    /// The policy's version in this period. `None` if it is the version in force.
    version: Option<&'a FormerPolicy>,
}

impl<'a> BucketLimitHistory<'a> {
    pub(super) fn of_policy(policy: &'a ActivePolicy) -> Self {
        Self::new(policy, None, None)
    }

    /// The earlier limits of a customer whose plan and own limits have always been these `terms`.
    pub(super) fn on_terms(policy: &'a ActivePolicy, terms: &CustomerTerms) -> Self {
        Self::new(policy, Some(terms), None)
    }

    fn new(
        shared: &'a ActivePolicy,
        terms: Option<&CustomerTerms>,
        former_terms: Option<&FormerValues<CustomerTerms>>,
    ) -> Self {
        let mut times = Vec::from_iter(
            shared.versions.times().chain(former_terms.into_iter().flat_map(FormerValues::times)),
        );
        times.sort_unstable();
        times.dedup();
        let (present, mut periods) = (limit_of(terms, &shared.policy), Vec::<LimitPeriod<'a>>::new());
        for until in times.into_iter().rev() {
            let version = shared.versions.before(until);
            let policy = version.map_or(&*shared.policy, |version| &*version.policy);
            let limit = limit_of(former_terms.and_then(|former| former.before(until)).or(terms), policy);
            let next = periods.last().map_or((&present, layout(&shared.policy)), LimitPeriod::key);
            if (&limit, layout(policy)) != next {
                periods.push(LimitPeriod { until, limit, policy, version });
            }
        }
        periods.reverse();
        Self { periods, present }
    }

    fn has_same_limits(&self, other: &Self) -> bool {
        let is_same = |(a, b): (&LimitPeriod<'_>, &LimitPeriod<'_>)| (a.until, a.key()) == (b.until, b.key());
        (&self.present, self.periods.len()) == (&other.present, other.periods.len())
            && self.periods.iter().zip(&other.periods).all(is_same)
    }

    /// The limit changes that the store needs in order to refill the bucket, whose reserve is now `shape`.
    /// `layouts` are the policy's current ones, and `region` is this region's index in them.
    pub(super) fn changes(
        &self,
        shape: ReserveShape,
        layouts: Option<&Layouts>,
        region: usize,
    ) -> LimitChanges {
        let last = self.periods.last().map(|period| period.until);
        let history = self.relevant_periods().and_then(|(periods, needed_until)| {
            let shapes = periods.iter().skip(1).map(|period| period.shape(layouts, region));
            let changes = periods.iter().zip(shapes.chain([Some(shape)]));
            let changes: Option<Vec<_>> = changes.map(|(ended, next)| Some((ended.until, next?))).collect();
            Some((ReserveHistory::new(&changes?), needed_until))
        });
        LimitChanges { last, history }
    }

    /// Adds `to` the slowdowns each former reserve of the bucket that refilled faster than the present limit
    /// does. The other arguments are those of [`Self::changes`].
    pub(super) fn add_slowdowns(&self, to: &mut Slowdowns, layouts: Option<&Layouts>, region: usize) {
        let Limit::TokenBucket(limit) = self.present else { return };
        for former in self.periods.iter().filter_map(|period| period.shape(layouts, region)) {
            to.add(former, (limit.rate(), limit.burst() + former.overdraft));
        }
    }

    /// The past periods that can still affect a stored bucket's level, and the time until which they can.
    /// `None` if the store needs only the time of the last change.
    fn relevant_periods(&self) -> Option<(&[LimitPeriod<'a>], Micros)> {
        let [earlier @ .., last] = &self.periods[..] else { return None };
        let (now, mut first, mut kept_until) = (clock::now(), 0, Micros::ZERO);
        for (index, (period, next)) in earlier.iter().zip(&self.periods[1..]).enumerate() {
            kept_until = kept_until.max(self.kept_until(index));
            if kept_until <= now {
                first = index + 1;
            } else if period.until + time_until_surely_full(&next.limit) <= next.until {
                first = index;
            }
        }
        let until = kept_until.min(last.until + time_until_surely_full(&self.present));
        (first < earlier.len() && now < until).then(|| (&self.periods[first..], until))
    }

    /// Until when the store may still hold a bucket that was last used in the period with this index. Each
    /// change of the limit before then may [prolong](Slowdowns) that time.
    fn kept_until(&self, index: usize) -> Micros {
        let (own, later) = (&self.periods[index], &self.periods[index..]);
        // A bucket with a pool expires by the rate of its reserve alone.
        let lasts =
            if own.policy.mode == Mode::Split { time_until_surely_full(&own.limit) } else { KEEP_MAX };
        let limits = later.iter().skip(1).map(|period| &period.limit).chain([&self.present]);
        later.iter().zip(limits).fold(own.until + lasts, |kept, (ended, next)| match ended.until < kept {
            true => kept.max(ended.until + time_until_surely_full(next)),
            false => kept,
        })
    }
}

impl LimitPeriod<'_> {
    fn key(&self) -> (&Limit, (Mode, u32)) {
        (&self.limit, layout(self.policy))
    }

    fn shape(&self, present: Option<&Layouts>, region: usize) -> Option<ReserveShape> {
        let layouts = match self.version {
            Some(version) if self.limit == self.policy.limit => return Some(version.shape),
            Some(version) => version.layouts.as_ref(),
            None => present,
        };
        let holdings = layouts?.holdings(&self.limit, self.policy.scale, None)?;
        let (share, rate) = (holdings.share(region), pool_rate_of(&holdings.division));
        let moves = CapacityMoves { count: self.policy.moves, pool: holdings.pool.1, rate };
        Some(share.single_region_shape(&holdings.division).with_overdraft(share.overdraft).after(moves))
    }
}

/// The time after which an unused bucket is certainly full, even after a debt of one burst and an overdraft.
/// A bucket without a pool has also expired from the store by then.
pub(super) fn time_until_surely_full(limit: &Limit) -> Micros {
    let Limit::TokenBucket(bucket) = limit else { return Micros::ZERO };
    let fill = bucket.rate().time_for(bucket.burst()).map_or(KEEP_MAX, |fill| fill.min(KEEP_MAX));
    fill.percent(300) + LINGER_MAX
}

/// The settings that determine a bucket's reserve, apart from its limit.
fn layout(policy: &Policy) -> (Mode, u32) {
    (policy.mode, policy.moves)
}

/// Whether the store is told when the limits of this policy's customers have changed.
pub(super) fn tracks_customer_limits(policy: &ActivePolicy) -> bool {
    tracks_limit_changes(policy) && policy.policy.plans.is_some()
}

/// Whether the store is told when this policy's limit has changed: only for token buckets, where one region
/// serves.
pub(super) fn tracks_limit_changes(policy: &ActivePolicy) -> bool {
    policy.is_sole && policy.policy.is_token_bucket()
}
