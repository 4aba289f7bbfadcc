//! One customer's requests and purchases.

use super::api::{Api, Reply, TopUp};
use super::cast::Part;
use super::habits::{BUYS_AT, YIELDING};
use super::{LEAD, Setting, sleep};
use crate::judge::history::Span;
use crate::ledger::{Call, Change, Costs, Ledger, Purchase, Settlement};
use crate::oracle::{FaultSpan, Outcome};
use crate::play::Decision;
use crate::rng::SimRng;
use anyhow::Context as _;
use futures::future::join_all;
use quorate_limiter::calls::Operation;
use quorate_quota::amount::Micros;
use quorate_quota::verdict::Reason;
use std::cell::RefCell;
use tokio::time::Instant;

/// A request whose outcome is in doubt is sent so often, with the same id.
const ATTEMPTS_MAX: i64 = 3;
pub(super) const RETRY_AFTER: Micros = Micros::millis(500);
/// Settlements and purchases are sent again until this long after the run, or after the first registration.
pub(super) const PATIENCE: Micros = Micros::seconds(20);
/// So many admitted requests are sent twice, as if their answer had been lost.
const REPEATED_PERCENT: i64 = 10;
const BEFORE_RUN: Span = Span { from: Micros(-LEAD.0), to: Micros(-LEAD.0) };

pub(super) struct Caller<'a, A> {
    pub api: &'a A,
    pub setting: &'a Setting,
    pub ledger: &'a RefCell<Ledger>,
    /// The customer's index.
    pub number: usize,
    pub part: &'a Part,
    pub rng: SimRng,
    pub began: Instant,
}

/// What is drawn for a request before the run, so that no answer changes another request.
struct Draw {
    at: Micros,
    region: usize,
    actual: Option<Costs>,
    repeats: bool,
    yields: bool,
}

impl<A: Api> Caller<'_, A> {
    pub async fn sign_up(&self) -> anyhow::Result<()> {
        let terms = self.part.registers.then(|| Purchase::Plan(self.part.demand.terms.clone()));
        for (number, what) in terms.iter().chain(&self.part.first_purchases).enumerate() {
            let bought = self.buy(what, &format!("first-{number}"), None, PATIENCE).await;
            bought.with_context(|| format!("cannot sign up the customer {}", self.name()))?;
        }
        let changes =
            self.part.first_purchases.iter().map(|what| Change { span: BEFORE_RUN, what: what.clone() });
        self.ledger.borrow_mut().customers[self.number].changes.extend(changes);
        Ok(())
    }

    /// They all expire at this time of the cluster. One that is too old for that gives none.
    pub async fn take_promotions(&self, expires: Micros) -> anyhow::Result<()> {
        for (number, what) in self.part.promotions.iter().enumerate() {
            let given = self.buy(what, &format!("promotion-{number}"), Some(expires), PATIENCE).await;
            given.with_context(|| format!("cannot give the customer {} a promotion", self.name()))?;
            let change = Change { span: BEFORE_RUN, what: what.clone() };
            self.ledger.borrow_mut().customers[self.number].changes.push(change);
        }
        Ok(())
    }

    pub async fn play(&self, answered: &dyn Fn(usize, Outcome)) {
        let draws = Vec::from_iter((0..self.part.demand.requests).map(|number| self.draw(number)));
        let calls = draws.into_iter().enumerate().map(|(number, draw)| self.call(number, draw, answered));
        futures::join!(join_all(calls), self.buy_later());
    }

    fn draw(&self, number: i64) -> Draw {
        let (Part { habit, demand, home, .. }, rng) = (self.part, &self.rng);
        let start = self.setting.length.percent(habit.begins);
        let gap = habit.time(self.setting.length).mul_div(1, demand.requests);
        let actual = demand.actual.map(|(least, most)| {
            let millionths = rng.int(least, most);
            let scaled = |estimate: i64| (estimate * millionths + 500_000) / 1_000_000;
            let Costs { plain, named } = &demand.estimate;
            Costs {
                plain: if named.is_empty() { scaled(*plain) } else { *plain },
                named: named.iter().map(|(name, estimate)| (name.clone(), scaled(*estimate))).collect(),
            }
        });
        Draw {
            at: start + gap.mul_div(number, 1) + rng.time(Micros::ZERO, gap.percent(80)),
            region: if habit.roams { rng.index(self.setting.called) } else { *home },
            actual,
            repeats: rng.percent(REPEATED_PERCENT),
            yields: self.part.yielding.is_some() && number % (1 + YIELDING) > 0,
        }
    }

    async fn call(&self, number: usize, draw: Draw, answered: &dyn Fn(usize, Outcome)) {
        sleep(draw.at - self.now()).await;
        let (region, from) = (self.api.route(draw.region), self.now());
        let id = format!("{}-{number}", self.name());
        let send = || self.send(region, &id, draw.yields);
        let (mut reply, mut doubts) = (send().await, 0);
        while reply.is_in_doubt {
            doubts += 1;
            if doubts == ATTEMPTS_MAX {
                break;
            }
            sleep(RETRY_AFTER).await;
            reply = send().await;
        }
        answered(region, reply.outcome);
        let (span, is_admitted) = (Span { from, to: self.now() }, reply.outcome == Outcome::Allowed);
        let is_plain = reply.entries.iter().all(|entry| entry.reason == Reason::Ok);
        let is_repeated = draw.repeats && is_admitted && is_plain && reply.receipt.is_some();
        if is_repeated {
            send().await;
        }
        if is_admitted {
            sleep(self.part.habit.work.min(self.setting.length - self.now())).await;
        }
        let finished = self.now();
        let settle = async {
            match number % 3 {
                0 if self.part.habit.is_unreliable && reply.is_open => return None,
                1 if self.part.habit.is_unreliable && reply.is_open => {
                    sleep(self.setting.length - self.now()).await
                }
                _ => {}
            }
            self.settle(region, reply.receipt.as_deref().zip(draw.actual)).await
        };
        let (settlement, released) = futures::join!(settle, self.release(region, reply.permits.as_deref()));
        self.ledger.borrow_mut().customers[self.number].calls.push(Call {
            region,
            span,
            estimate: self.part.demand.estimate.clone(),
            outcome: reply.outcome,
            entries: reply.entries,
            doubts,
            is_repeated,
            is_open: reply.is_open,
            settlement,
            yields: draw.yields,
            finished,
            released,
        });
    }

    async fn send(&self, region: usize, id: &str, yields: bool) -> Reply {
        let Part { domain, attributes, yielding, acquires, demand, .. } = self.part;
        let attributes = attributes.iter().chain(yielding.iter().filter(|_| yields));
        let attributes = Vec::from_iter(attributes.map(|(key, value)| (key.as_str(), value.as_str())));
        let costs = Vec::from_iter(demand.estimate.named.iter().map(|(name, cost)| (name.as_str(), *cost)));
        let decision = Decision {
            operation: if *acquires { Operation::Acquire } else { Operation::Check },
            domain,
            attributes: &attributes,
            cost: demand.estimate.plain,
            costs: (!costs.is_empty()).then_some(&costs),
            id: Some(id),
            is_estimate: demand.actual.is_some(),
        };
        self.api.decide(region, decision).await
    }

    async fn settle(&self, region: usize, of: Option<(&str, Costs)>) -> Option<Settlement> {
        let ((receipt, actual), from) = (of?, self.now());
        let settled = loop {
            match self.api.settle(region, receipt, &actual).await {
                None if self.now() < self.setting.length + PATIENCE => sleep(RETRY_AFTER + RETRY_AFTER).await,
                settled => break settled.unwrap_or_default(),
            }
        };
        let span = Span { from, to: self.now() };
        Some(Settlement { span, actual, is_confirmed: settled.is_confirmed, entries: settled.entries })
    }

    /// Returns when the permits were released.
    async fn release(&self, region: usize, permits: Option<&str>) -> Option<Micros> {
        for _ in 0..ATTEMPTS_MAX {
            if self.api.release(region, permits?).await {
                return Some(self.now());
            }
            sleep(RETRY_AFTER).await;
        }
        None
    }

    async fn buy_later(&self) {
        for (number, what) in self.part.later_purchases.iter().enumerate() {
            sleep(self.setting.length.percent(BUYS_AT) - self.now()).await;
            let from = self.now();
            let bought =
                self.buy(what, &format!("later-{number}"), None, self.setting.length + PATIENCE).await;
            let span = Span { from, to: if bought.is_ok() { self.now() } else { Micros::MAX } };
            self.ledger.borrow_mut().customers[self.number].changes.push(Change { span, what: what.clone() });
        }
    }

    /// Sends again what the restored snapshot may lack, as the manual asks. Until now it was in doubt.
    pub async fn buy_again_after(&self, restore: &FaultSpan) -> anyhow::Result<()> {
        let changes = self.ledger.borrow().customers[self.number].changes.clone();
        let later = changes.iter().enumerate().skip(changes.len() - self.part.later_purchases.len());
        for (number, (at, Change { span, what })) in later.enumerate() {
            if span.to >= restore.from && restore.to.is_none_or(|to| span.from <= to) {
                self.buy(what, &format!("later-{number}"), None, self.now() + PATIENCE).await?;
                self.ledger.borrow_mut().customers[self.number].changes[at].span.to = self.now();
            }
        }
        Ok(())
    }

    /// Tries one region after another. A top-up is delivered twice, as a payment's webhook can be.
    async fn buy(
        &self,
        what: &Purchase,
        id: &str,
        expires: Option<Micros>,
        until: Micros,
    ) -> anyhow::Result<()> {
        let (name, mut region) = (self.name(), self.part.home);
        let id = format!("{name}-{id}");
        loop {
            let done = match what {
                Purchase::Plan(terms) => self.api.set_customer(region, &name, terms).await,
                Purchase::Credit { bucket, amount } | Purchase::Promotion { bucket, amount } => {
                    let bucket = self.ledger.borrow().buckets[*bucket].clone();
                    let policy = self.ledger.borrow().policy_of(&bucket).clone();
                    let top_up =
                        TopUp { policy: &policy, bucket: &bucket, amount: *amount, id: &id, expires };
                    let send = || self.api.top_up(region, top_up);
                    send().await.and(send().await)
                }
            };
            if done.is_ok() || self.now() >= until {
                return done;
            }
            region = (region + 1) % self.setting.called;
            sleep(RETRY_AFTER).await;
        }
    }

    fn name(&self) -> String {
        self.ledger.borrow().customers[self.number].name.clone()
    }

    fn now(&self) -> Micros {
        Micros::from_duration(self.began.elapsed())
    }
}
