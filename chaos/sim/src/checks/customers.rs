//! Checks of customers. Their limits are worked out here from their terms, and not taken from the pool.
//!
//! - U1: a window admits at most the largest quota that the pool or a daemon had while it was in use, plus
//!   each top-up once. What settlements refund does not count.
//! - U2: whatever its anchor, a customer's windows begin a whole period apart, unless it restarts.
//! - U3: a token bucket admits at most its largest burst and rate, and what each change may add at once.
//! - U4: no more permits are held than the customer's largest limit.

use super::meter::{Meter, show, slack};
use crate::lock::lock;
use crate::policies::customers::{CUSTOMERS, PERMITS, POLICIES, QUOTA, RATE};
use crate::store::spent::Spent;
use crate::violation::Violation;
use quorate_pool::{CustomerEventKind, Entry, MemberPhase, Op, Pool, TopUpKind};
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{CustomerId, Customers};
use quorate_quota::limit::{Amount, Period};
use quorate_quota::policy::{Mode, Policy, RegionName};
use quorate_quota::usage::UsageLabel;
use quorate_store::Take;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{LazyLock, Mutex, MutexGuard};

/// A request in flight may go by terms that its daemon had this long ago.
const IN_FLIGHT_MAX: Micros = Micros::seconds(3);

static IDS: LazyLock<[CustomerId; 3]> = LazyLock::new(|| CUSTOMERS.map(CustomerId::of));

#[derive(Debug, Default)]
pub struct CustomerChecker(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    by_customer: BTreeMap<(&'static str, CustomerId), Watched>,
    windows: BTreeMap<BucketId, WindowUse>,
    /// The ids of the top-ups that have been added.
    top_ups: BTreeSet<String>,
    added: BTreeMap<BucketId, u64>,
    /// The start of the window that each restart began, by its customer and id.
    restarts: BTreeMap<(CustomerId, String), Micros>,
    /// The token bucket's policy and the regions that serve callers, at the last commit.
    layout: Option<(Policy, Vec<RegionName>)>,
    period: Option<Period>,
    violation: Option<Violation>,
}

/// One customer under one policy.
#[derive(Debug, Default)]
struct Watched {
    /// When each size was last seen in use.
    recent: BTreeMap<Size, Micros>,
    /// The largest size since the first use.
    largest: Option<Size>,
    committed: Size,
    /// The largest starting credit that it has got, which an own limit only hides.
    credit: u64,
    /// What changes may have added to a token bucket.
    extra: i64,
    meter: Meter,
    held: i64,
}

/// `tokens` is a burst, a quota or a number of permits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Size {
    tokens: i64,
    rate: Rate,
    overshoot_ppm: i64,
}

#[derive(Debug)]
struct WindowUse {
    start: Micros,
    largest: Size,
    admitted: i64,
    datasets: BTreeSet<u64>,
}

impl Size {
    fn of(policy: &Policy, customer_map: &Customers, customer: CustomerId, credit: &mut u64) -> Option<Self> {
        let terms = customer_map.get(customer).and_then(|known| known.terms.as_ref());
        let own = terms
            .and_then(|terms| terms.limits.iter().find(|(name, _)| *name == policy.name))
            .map(|(_, own)| *own);
        let of_plan = || policy.plans.as_ref()?.amounts.get(terms?.plan.as_ref()?).copied();
        let mut offered = of_plan().or_else(|| policy.limit.amount())?;
        if let (Amount::Quota(tokens), true) = (&mut offered, policy.is_prepaid() && terms.is_some()) {
            *credit = (*credit).max(*tokens);
            *tokens = *credit;
        }
        let (tokens, rate) = match own.unwrap_or(offered) {
            _ if terms.is_none() && policy.period() == Some(Period::Never) => (0, Rate::ZERO),
            Amount::Quota(tokens) | Amount::Permits(tokens) => (tokens, Rate::ZERO),
            Amount::Rate(bucket) => (bucket.burst, bucket.rate()),
        };
        let overshoot_ppm =
            if let Mode::Approximate { max_overshoot } = policy.mode { max_overshoot.0.into() } else { 0 };
        Some(Self { tokens: tokens.try_into().ok()?, rate, overshoot_ppm })
    }

    fn widened(self, other: Self) -> Self {
        Self {
            tokens: self.tokens.max(other.tokens),
            rate: self.rate.max(other.rate),
            overshoot_ppm: self.overshoot_ppm.max(other.overshoot_ppm),
        }
    }

    /// The tokens with their overshoot, if `more` are added.
    fn allowed(self, more: i64) -> i64 {
        Tokens(self.tokens + more).mul_div(1_000_000 + self.overshoot_ppm, 1_000_000).0
    }
}

impl Watched {
    fn in_use(&self, now: Micros) -> Size {
        let recent = self.recent.iter().filter(|(_, seen)| now <= **seen + IN_FLIGHT_MAX);
        recent.map(|(size, _)| *size).fold(self.committed, Size::widened)
    }

    fn largest(&mut self, now: Micros) -> Size {
        let in_use = self.in_use(now);
        *self.largest.get_or_insert(in_use)
    }
}

impl CustomerChecker {
    /// Notes the limits by which a daemon goes.
    pub fn seen<'a>(
        &self,
        now: Micros,
        policies: impl Iterator<Item = &'a Policy>,
        customer_map: &Customers,
    ) {
        self.inner().see(now, policies, customer_map, |_, _| ());
    }

    /// Reads the `pool` after this `entry`.
    pub fn committed(&self, now: Micros, entry: &Entry, pool: &Pool) {
        let (mut inner, policies) = (self.inner(), || pool.policies().map(|view| &**view.policy));
        let Some((quota, rate)) =
            policies().find(|p| &*p.name == QUOTA).zip(policies().find(|p| &*p.name == RATE))
        else {
            return;
        };
        let serving =
            pool.members().filter(|member| member.phase == MemberPhase::Active).map(|member| member.name);
        let layout = (rate.clone(), serving.collect::<Vec<_>>());
        let is_moved = inner
            .layout
            .as_ref()
            .is_some_and(|(old, regions)| !old.divides_like(rate) || *regions != layout.1);
        (inner.layout, inner.period) = (Some(layout), quota.period());
        inner.see(now, policies(), pool.customers(), |watched, size| {
            if let Some(largest) = watched.largest {
                watched.extra += (size.tokens - watched.committed.tokens).max(0)
                    + if is_moved { largest.tokens } else { 0 };
            }
            watched.committed = size;
        });
        entry.ops.iter().for_each(|op| _ = inner.note(op, quota, pool));
    }

    /// Checks U1 to U3 for a call that a store has run. `rates` are the buckets of the token bucket's policy.
    pub fn taken(&self, now: Micros, take: &Take, spent: &[Spent], rates: &[BucketId]) {
        let mut inner = self.inner();
        for label in take.usage.iter().filter_map(|usage| UsageLabel::decode(&usage.label)) {
            let largest = inner.watched(QUOTA, label.bucket).in_use(now);
            inner.windows.entry(label.bucket).or_insert(WindowUse {
                start: label.period.window.start,
                largest,
                admitted: 0,
                datasets: BTreeSet::new(),
            });
        }
        for bucket in
            take.charges.iter().filter_map(|charge| charge.as_bucket()).filter(|c| rates.contains(&c.bucket))
        {
            inner.watched(RATE, bucket.bucket).largest(now);
        }
        for spent in spent {
            let failure = if rates.contains(&spent.bucket) {
                inner.spend_rate(now, spent)
            } else {
                inner.spend_quota(spent)
            };
            inner.fail(now, failure);
        }
    }

    /// Checks U4 after a caller has begun or ended to hold permits.
    pub fn held(&self, now: Micros, customer: &str, more: i64) {
        let mut inner = self.inner();
        let watched = inner.by_customer.entry((PERMITS, CustomerId::of(customer))).or_default();
        watched.held += more;
        let (held, most) = (watched.held, watched.largest(now).tokens);
        inner.fail(now, (held > most).then(|| format!("U4: {customer} holds {held} of {most} permits")));
    }

    #[must_use]
    pub fn violation(&self) -> Option<Violation> {
        self.inner().violation.clone()
    }

    /// The number of windows that have admitted something.
    #[must_use]
    pub fn windows(&self) -> u64 {
        self.inner().windows.values().filter(|window| window.admitted > 0).count() as u64
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        lock(&self.0)
    }
}

impl Inner {
    /// Allows for each top-up and restart once, if the `pool` has accepted it.
    fn note(&mut self, op: &Op, quota: &Policy, pool: &Pool) -> Option<()> {
        let (now, mut events) = (pool.cluster().time(pool.raft_time())?, pool.customer_events());
        match op {
            Op::TopUp { top_up, kind: TopUpKind::Add, expires: None } => {
                events
                    .find(|e| matches!(&e.change, CustomerEventKind::TopUp { id, .. } if *id == top_up.id))?;
                let window = pool.customers().window_at(quota, top_up.name, now)?;
                let added = self.added.entry(quota.window_bucket(top_up.name, window.start)?).or_default();
                *added += if self.top_ups.insert(top_up.id.clone()) { top_up.amount } else { 0 };
            }
            Op::Restart(restart) => {
                events
                    .find(|event| event.change == CustomerEventKind::Restarted { id: restart.id.clone() })?;
                let id = CustomerId::of(&restart.customer);
                let window = pool.customers().window_at(quota, id.mark(BucketId::default()), now)?;
                self.restarts.entry((id, restart.id.clone())).or_insert(window.start);
            }
            _ => {}
        }
        Some(())
    }

    fn watched(&mut self, policy: &'static str, bucket: BucketId) -> &mut Watched {
        self.by_customer.entry((policy, CustomerId::in_bucket(bucket))).or_default()
    }

    fn see<'a>(
        &mut self,
        now: Micros,
        policies: impl Iterator<Item = &'a Policy>,
        customer_map: &Customers,
        also: impl Fn(&mut Watched, Size),
    ) {
        for (name, policy) in policies
            .filter_map(|policy| Some((POLICIES.into_iter().find(|name| **name == *policy.name)?, policy)))
        {
            for customer in *IDS {
                let watched = self.by_customer.entry((name, customer)).or_default();
                let Some(size) = Size::of(policy, customer_map, customer, &mut watched.credit) else {
                    continue;
                };
                watched.recent.insert(size, now);
                watched.largest = watched.largest.map(|largest| largest.widened(size));
                also(watched, size);
                let own = self
                    .windows
                    .iter_mut()
                    .filter(|(id, _)| name == QUOTA && CustomerId::in_bucket(**id) == customer);
                own.for_each(|(_, window)| window.largest = window.largest.widened(size));
            }
        }
    }

    fn spend_quota(&mut self, spent: &Spent) -> Option<String> {
        let window = self.windows.get_mut(&spent.bucket)?;
        // A settlement above its estimate is admitted by nobody.
        window.admitted += if spent.reported { spent.cost.0.min(0) } else { spent.cost.0 };
        if spent.reported || !spent.cost.is_positive() {
            return None;
        }
        let added = self.added.get(&spent.bucket).copied().unwrap_or(0).try_into().ok()?;
        window.datasets.insert(spent.data);
        // Each dataset has its own share of prepaid credit's overshoot, and no share exceeds the whole.
        let shares =
            if self.period == Some(Period::Never) { window.datasets.len().try_into().ok()? } else { 1_i64 };
        let largest = Size { overshoot_ppm: window.largest.overshoot_ppm * shares, ..window.largest };
        let (admitted, allowed, start) = (window.admitted, largest.allowed(added), window.start);
        if admitted > allowed {
            return Some(format!(
                "U1: {admitted} of {allowed} tokens of a customer spent in one window ({})",
                spent.bucket
            ));
        }
        let is_own = |id: &BucketId| {
            *id != spent.bucket && CustomerId::in_bucket(*id) == CustomerId::in_bucket(spent.bucket)
        };
        let others = self.windows.iter().filter(|(id, other)| is_own(id) && other.admitted > 0);
        let restarts =
            || self.restarts.iter().filter(|((of, _), _)| *of == CustomerId::in_bucket(spent.bucket));
        let is_restart = |start: Micros| restarts().any(|(_, at)| *at == start);
        let others = others.filter(|(_, other)| !is_restart(start) && !is_restart(other.start));
        let apart = others.map(|(_, other)| (other.start - start).0.abs()).min()?;
        (Micros(apart) < self.period?.shortest())
            .then(|| format!("U2: a customer has two windows that begin {} s apart", apart / 1_000_000))
    }

    fn spend_rate(&mut self, now: Micros, spent: &Spent) -> Option<String> {
        let watched = self.watched(RATE, spent.bucket);
        let largest = watched.largest(now);
        watched.meter.drain(largest.rate, now);
        watched.meter.level += i128::from(spent.cost.0) * 1_000_000;
        let (level, allowed) = (watched.meter.level(), largest.allowed(watched.extra));
        (level > Tokens::whole(allowed) + slack(largest.rate)).then(|| {
            format!(
                "U3: a customer has spent {} beyond its rate, of {allowed} ({})",
                show(level),
                spent.bucket
            )
        })
    }

    fn fail(&mut self, at: Micros, message: Option<String>) {
        self.violation = self.violation.take().or(message.map(|message| Violation { at, message }));
    }
}
