//! One customer's caller: checks with ids, their retries and settlements, reports and refunds.

use super::books::{Books, Entry, Kind};
use super::moved_debts::MovedDebt;
use super::offer::Offer;
use super::{Conditions, HOUR, KEY, KNOWN_AFTER, POLICIES};
use crate::lock::lock;
use crate::machine::sleep;
use crate::region::Region;
use crate::rng::SimRng;
use quorate_limiter::calls::{Answer, Call};
use quorate_quota::amount::Micros;
use quorate_quota::verdict::{Reason, Status, Verdict};
use std::cell::Cell;

const STEPS: usize = 16;
/// In milliseconds.
const PAUSES: [i64; 6] = [0, 20, 300, 1_500, 3_000, 9_000];

/// Whether a `check` passes within a few tries. Tokens may be on their way from other regions.
pub async fn passes_soon(mut check: impl AsyncFnMut() -> Option<Answer>) -> bool {
    for _ in 0..3 {
        match check().await {
            Some(answer) if answer.verdict.allowed => return true,
            Some(_) => sleep(Micros::seconds(2)).await,
            None => {}
        }
    }
    false
}

pub struct Caller<'a> {
    pub conditions: &'a Conditions,
    pub name: &'a str,
    pub books: Books,
    rng: SimRng,
    open: Vec<Estimate>,
    /// When the last call was sent, or the check that it settles.
    began: Cell<Micros>,
}

/// A check that has yet to be settled.
struct Estimate {
    region: usize,
    began: Micros,
    receipt: String,
    paid: [i64; 2],
}

impl<'a> Caller<'a> {
    pub fn new(conditions: &'a Conditions, rng: SimRng, name: &'a str, offer: Offer) -> Self {
        let books = Books::new(offer, conditions.is_strict, conditions.serves);
        Self { conditions, name, books, rng, open: Vec::new(), began: Cell::default() }
    }

    /// The history ends at the first answer that leaves its charge in doubt.
    pub async fn play(&mut self) {
        if self.take_steps().await.is_none() {
            self.books.doubt();
        }
    }

    async fn take_steps(&mut self) -> Option<()> {
        let regions = &self.conditions.world.regions;
        let (home, roams) = (self.rng.index(regions.len()), self.rng.pick(&[0, 30, 100]));
        let open_max = self.rng.pick(&[0, 2, 6]);
        for step in 0..STEPS {
            sleep(Micros::millis(self.rng.pick(&PAUSES))).await;
            let region = if self.rng.percent(roams) { self.rng.index(regions.len()) } else { home };
            if regions[region].is_up() {
                self.step(&regions[region], step).await?;
            }
            while self.open.len() > if step + 1 < STEPS { open_max } else { 0 } {
                self.settle_one().await?;
            }
        }
        Some(())
    }

    /// Whether one check of this `cost` passes.
    pub async fn spend(&mut self, cost: i64) -> bool {
        let regions = &self.conditions.world.regions;
        let region = &regions[self.rng.index(regions.len())];
        let check = async || {
            let answer = self.send(region, cost, Call::CHECK).await?;
            self.note(region, Kind::Check, cost, &answer.verdict);
            Some(answer)
        };
        cost <= 0 || passes_soon(check).await
    }

    async fn settle_one(&mut self) -> Option<()> {
        let Estimate { region, began, receipt, paid } =
            self.open.swap_remove(self.rng.index(self.open.len()));
        let (region, cost) = (&self.conditions.world.regions[region], paid[0] + paid[1]);
        sleep(Micros::millis(self.rng.pick(&PAUSES[..4]))).await;
        let most = self.rng.pick(&[cost / 10, cost + cost / 2]);
        let actual = self.rng.int(0, most);
        if region.is_up() {
            self.note_moved_debts(None);
            let settled = region.settlement(&receipt, actual).await.filter(|settled| settled.is_settled)?;
            self.began.set(began);
            self.note(region, Kind::Settlement(paid), actual - cost, &settled.verdict);
        }
        Some(())
    }

    /// `None` if nobody knows what it has charged.
    async fn step(&mut self, region: &Region, step: usize) -> Option<()> {
        let (id, cost) = (format!("{}-{step}", self.name), self.rng.pick(&[1, 30, 90, 140, 260, 600]));
        if self.rng.percent(10) {
            let report = self.send(region, cost, Call { id: Some(&id), ..Call::REPORT }).await?;
            self.note(region, Kind::Report, cost, &report.verdict);
            return Some(());
        }
        let check = Call { id: Some(&id), ..Call::CHECK };
        let answer = self.send(region, cost, check).await?;
        let (estimate, began) = (self.note(region, Kind::Check, cost, &answer.verdict), self.began.get());
        let Some(mut receipt) = answer.receipt.filter(|_| answer.verdict.allowed) else { return Some(()) };
        let earlier_losses = self.conditions.data_losses.get();
        if self.rng.percent(30) {
            let again = self.send(region, cost, check).await?;
            // Across an outage or a loss, the store and the backlog know nothing of each other.
            let is_same_store =
                again.verdict.is_deferred == answer.verdict.is_deferred && again.verdict.allowed;
            (is_same_store && self.conditions.data_losses.get() == earlier_losses).then_some(())?;
            self.note(region, Kind::Retry(estimate), cost, &again.verdict);
            receipt = again.receipt?;
        }
        match self.rng.int(0, 9) {
            0..5 => self.open.push(Estimate { region: region.number, began, receipt, paid: estimate }),
            5 => {
                sleep(Micros::millis(self.rng.pick(&PAUSES[..4]))).await;
                let refund = self.send(region, -cost, Call::CHECK).await?;
                self.note(region, Kind::Refund, -cost, &refund.verdict);
            }
            _ => {}
        }
        Some(())
    }

    async fn send(&mut self, region: &Region, cost: i64, call: Call<'_>) -> Option<Answer> {
        self.note_moved_debts(None);
        self.began.set(self.conditions.world.time.now());
        let answer = region.call((KEY, self.name), cost, call).await?;
        let is_sure = answer.verdict.allowed && answer.verdict.is_deferred
            || !answer.verdict.is_uncertain && answer.verdict.status() != Status::Unavailable;
        is_sure.then_some(answer)
    }

    /// Returns what the quota and the credit have paid.
    fn note(&mut self, region: &Region, kind: Kind, cost: i64, verdict: &Verdict) -> [i64; 2] {
        let is_charged = verdict.allowed || matches!(kind, Kind::Report | Kind::Settlement(_));
        let of = |policy: &str| verdict.limits.iter().find(|limit| &*limit.policy == policy);
        let [of_quota, of_credit, of_hour] =
            [POLICIES[0], POLICIES[1], HOUR].map(|policy| Some(of(policy)?.payment?.paid));
        let sources = verdict.limits.iter().filter(|limit| &*limit.policy != HOUR);
        let dropped = sources.map(|limit| limit.not_refunded.cast_signed()).sum::<i64>();
        let mut alone = [if is_charged { cost + dropped } else { 0 }, 0];
        // A receipt from an outage has only the sources that wait in the backlog, which may be credit alone.
        if verdict.limits.first().is_some_and(|limit| &*limit.policy == "credit") {
            alone.reverse();
        }
        let paid = of_quota.zip(of_credit).map_or(alone, <[i64; 2]>::from);
        self.note_moved_debts(Some(region.number));
        self.books.note_dropped(dropped);
        self.books.note(Entry {
            began: self.began.get(),
            cost: cost + dropped,
            of_hour,
            denial: verdict.binding().map(|limit| limit.reason).filter(|_| !is_charged),
            is_without_store: verdict.limits.iter().any(|limit| limit.reason == Reason::StoreUnavailable),
            ..self.entry((region.number, self.conditions.world.time.now()), kind, paid)
        });
        paid
    }

    /// Enters what credit has taken over meanwhile. In the region of a call that has `just_ended`, nobody
    /// knows which of the two came first.
    pub fn note_moved_debts(&mut self, just_ended: Option<usize>) {
        let all = lock(&self.conditions.moved_debts).read(self.name);
        for MovedDebt { at, region, tokens, is_deferred } in all {
            let entry = self.entry((region, at), Kind::MovedDebt, [-tokens, tokens]);
            self.books.note(Entry { is_without_store: is_deferred, ..entry });
            if just_ended == Some(region) {
                self.books.doubt();
            }
        }
    }

    /// An entry without a cost, under the faults so far.
    fn entry(&self, (region, at): (usize, Micros), kind: Kind, paid: [i64; 2]) -> Entry {
        let conditions = self.conditions;
        let (troubled, has_lost_data) = (conditions.troubled.get(), conditions.data_losses.get() > 0);
        Entry {
            at,
            began: at,
            region,
            kind,
            cost: 0,
            paid,
            of_hour: None,
            denial: None,
            is_without_store: false,
            // What a region did just before a fault may have reached nobody.
            unknown_since: match troubled {
                Some((since, until)) if at < until || has_lost_data => since - KNOWN_AFTER,
                _ => at - KNOWN_AFTER,
            },
            has_had_fault: troubled.is_some(),
            has_lost_data,
            is_after_gift: conditions.has_given_back.get(),
        }
    }
}
