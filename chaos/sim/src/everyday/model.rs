//! A [`Reference`] for each bucket, which is a lower bound on the tokens left.
//!
//! It excludes tokens that the guarantees do not cover: the reserves of token buckets, and the contents of a
//! store that lost its data.

use crate::policies::base::Target;
use crate::policies::everyday::BUCKET;
use crate::policies::quotas;
use crate::world::{Effect, World};
use quorate_checks::reference::Reference;
use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::policy::{Division, Policy, Share};
use std::collections::BTreeMap;

/// This close to a window boundary, regions may be in different windows.
const WINDOW_MARGIN: Micros = Micros::seconds(2);

/// A lower bound on the tokens left in a bucket.
#[derive(Clone, Debug, Default)]
pub struct Balance {
    ideal: Reference,
    /// The start of the quota window that this balance belongs to.
    pub window_start: Micros,
    /// The region and time of the last request.
    pub last_caller: Option<(usize, Micros)>,
}

/// By region: the times by which the daemon has noticed its store's data losses.
pub type Losses = BTreeMap<usize, Vec<Micros>>;

/// The expected state of all buckets.
#[derive(Debug, Default)]
pub struct Model {
    pub by_target: BTreeMap<usize, Balance>,
    pub data_lost_at: Losses,
    /// The smallest burst ever in force. The model ignores raises, because they take effect late.
    pub burst_min: Option<Tokens>,
    /// The largest sum of the quota's reserves before a change. The pool cannot see what was spent of them.
    pub former_reserves: Tokens,
    /// A log for failure messages.
    pub events: Vec<String>,
}

impl Balance {
    pub fn left(&self) -> Tokens {
        self.ideal.left()
    }

    /// After this cost. A negative one is a refund.
    pub fn charged(mut self, cost: Tokens) -> Self {
        self.ideal.charge(cost, None);
        self
    }

    pub fn called(self, last_caller: Option<(usize, Micros)>) -> Self {
        Self { last_caller, ..self }
    }
}

impl Model {
    /// Counts on no token of a used bucket from now on, since its balance is unknown. A debt stays.
    pub fn lose_data(&mut self, world: &World, region: usize, noticed_at: Micros) {
        let left = |(at, known): (&usize, &Balance)| (*at, self.whole(world, *at) - known.ideal.used());
        let before = Vec::from_iter(self.by_target.iter().map(left));
        self.data_lost_at.entry(region).or_default().push(noticed_at);
        for (at, left) in before {
            self.set_left(world, at, left.min(Tokens::ZERO), world.time.now());
        }
    }

    /// Sets a used bucket's balance, which refills `from` that time on.
    pub fn set_left(&mut self, world: &World, at: usize, left: Tokens, from: Micros) {
        let whole = self.whole(world, at);
        self.by_target.entry(at).and_modify(|Balance { ideal, .. }| {
            ideal.advance(from).size = whole;
            ideal.set_left(left, None);
        });
    }

    fn whole(&self, world: &World, at: usize) -> Tokens {
        guaranteed(world, self, &world.targets[at], self.by_target[&at].window_start).1
    }

    pub fn record(&mut self, world: &World, what: String) {
        world.record_fault(Micros::ZERO, &[], Effect::None, what.clone());
        self.events.push(format!("{:.1} s: {what}", world.time.now().0 as f64 / 1e6));
    }
}

/// Approximately the cluster time.
fn wall_time(world: &World) -> Micros {
    world.wall_start.unwrap_or_default() + world.time.now()
}

pub fn division_of(world: &World, target: &Target) -> Option<Division> {
    let (policies, names) = (world.committed_policies(), world.member_names());
    policies.iter().find(|policy| *policy.name == *target.policy)?.divide(&names)
}

/// The sum of a quota's reserves; zero for other limits.
pub fn reserves(world: &World, at: usize) -> Tokens {
    let target = &world.targets[at];
    let division = division_of(world, target).filter(|_| target.policy == quotas::NAME);
    division.map_or(Tokens::ZERO, |division| division.shares.iter().map(|share| share.burst).sum())
}

/// The refill rate and the tokens that callers can rely on in an unused bucket.
fn guaranteed(world: &World, model: &Model, target: &Target, window_start: Micros) -> (Rate, Tokens) {
    let Some(division) = division_of(world, target) else { return Default::default() };
    let reserved = |of: fn(&Share) -> i64| division.shares.iter().map(of).sum::<i64>();
    match target.policy.as_str() {
        BUCKET => {
            let rate = Rate(division.rate.0 - reserved(|share| share.rate.0)).percent(97);
            let burst = division.burst - Tokens(reserved(|share| share.burst.0));
            (rate, model.burst_min.map_or(burst, |least| least.min(burst)))
        }
        quotas::NAME => (Rate::ZERO, usable_quota(world, &model.data_lost_at, &division, window_start)),
        _ => (Rate::ZERO, division.burst),
    }
}

/// A window's quota, without the reserves of the regions that have lost their data since it began.
fn usable_quota(world: &World, losses: &Losses, division: &Division, window_start: Micros) -> Tokens {
    let lost = losses.iter().filter(|(_, times)| times.iter().any(is_since(world, window_start)));
    division.burst - lost.map(|(region, _)| division.shares[*region].cap()).sum()
}

/// Tells whether a simulated time lies at or after the wall time `start`.
fn is_since(world: &World, start: Micros) -> impl Fn(&Micros) -> bool {
    let wall_start = world.wall_start.unwrap_or_default();
    move |at| wall_start + *at >= start
}

/// The start of the target's window, or zero if it has none; `None` near a window boundary.
pub fn window_start(world: &World, target: &Target) -> Option<Micros> {
    let period =
        world.committed_policies().iter().find(|p| *p.name == *target.policy).and_then(Policy::period);
    let now = wall_time(world);
    let Some(window) = period.map(|period| period.window_at(now)) else { return Some(Micros::ZERO) };
    (window.start + WINDOW_MARGIN <= now && now + WINDOW_MARGIN <= window.end).then_some(window.start)
}

/// Whether a store has lost its data in this short window, and the target was used in an earlier one.
fn may_have_lost_standing_allotment(world: &World, model: &Model, at: usize, window_start: Micros) -> bool {
    let is_short = |policy: &Policy| *policy.name == *world.targets[at].policy && policy.has_short_windows();
    model.by_target.get(&at).is_some_and(|known| known.window_start != window_start)
        && model.data_lost_at.values().flatten().any(is_since(world, window_start))
        && world.committed_policies().iter().any(is_short)
}

/// The target's current balance; `None` near a window boundary, or if nothing is certain.
pub fn balance_of(world: &World, model: &Model, at: usize) -> Option<Balance> {
    let (now, target) = (world.time.now(), &world.targets[at]);
    let window_start = window_start(world, target)?;
    if may_have_lost_standing_allotment(world, model, at, window_start) {
        return None;
    }
    let (rate, whole) = guaranteed(world, model, target, window_start);
    let known = model.by_target.get(&at).filter(|balance| balance.window_start == window_start);
    let mut balance = known.cloned().unwrap_or(Balance { window_start, ..Balance::default() });
    (balance.ideal.size, balance.ideal.rate) = (whole, rate);
    balance.ideal.advance(now);
    Some(balance)
}
