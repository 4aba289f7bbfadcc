//! What callers do in a history. The counter follows each answer that it finds correct.

use super::history::{Checked, Estimate, History};
use super::shape::{CUSTOMER, Kind, NAME};
use crate::machine::sleep;
use quorate_checks::judge::AGREE_WITHIN;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::verdict::LimitVerdict;

impl History<'_> {
    pub async fn ask(&self, region: usize, cost: i64) -> Checked<LimitVerdict> {
        let verdict = self.world.regions[region].check(NAME, CUSTOMER, Tokens::whole(cost)).await;
        let limit = verdict.and_then(|verdict| verdict.limits.into_iter().next());
        let limit = limit.ok_or(format!("N1: r{region} does not decide"))?;
        self.note(format!("r{region} checks {cost}: {:?}, {} remain", limit.reason, limit.remaining));
        Ok(limit)
    }

    /// The last tokens may be in another region, so a request within the limit gets one retry.
    pub async fn check(&mut self, region: usize) -> Checked {
        let cost = self.random_cost();
        if self.ask(region, cost).await?.allowed {
            return self.admit(region, cost);
        }
        if cost > self.largest_lawful(region) {
            return Ok(());
        }
        sleep(AGREE_WITHIN).await;
        if self.ask(region, cost).await?.allowed {
            return self.admit(region, cost);
        }
        Err(self.difference(format!("N1: r{region} denies {cost} twice")))
    }

    /// Sends a few checks with ids, some of them twice.
    pub async fn estimate(&mut self, region: usize) -> Checked {
        let (cost, own) = (self.random_cost(), &self.world.regions[region]);
        for _ in 0..self.rng.int(1, 3) {
            let (id, is_repeated) = (self.new_id(), self.rng.percent(30));
            let receipt = own.check_once((NAME, CUSTOMER), cost, &id).await.and_then(|answer| answer.receipt);
            self.note(format!("r{region} estimates {cost}: {}", receipt.is_some()));
            let Some(receipt) = receipt else { break };
            if is_repeated {
                own.check_once((NAME, CUSTOMER), cost, &id).await;
            }
            self.admit(region, cost)?;
            self.estimates.push(Estimate {
                region,
                cost,
                receipt,
                at: self.world.time.now(),
                window: self.window,
            });
        }
        Ok(())
    }

    /// Settles all estimates, together or one by one.
    pub async fn settle(&mut self) -> Checked {
        let gap = Micros::millis(self.rng.pick(&[0, 2, 50, 300]));
        let usual = self.rng.pick(&[0, 1, 1, 50]);
        for Estimate { region, cost, receipt, at, window } in std::mem::take(&mut self.estimates) {
            let more = self.chargeable(
                region,
                cost * self.rng.pick(&[usual, usual, usual, usual, 100, 150]) / 100 - cost,
            );
            self.note(format!("r{region} settles {cost} at {}", cost + more));
            if self.world.regions[region].settle(&receipt, cost + more).await != Some(true) {
                return Err(format!("N1: r{region} does not settle a receipt"));
            }
            if window == self.window {
                self.amend(region, more, at);
            } else {
                self.used_before += more;
            }
            sleep(gap).await;
        }
        sleep(AGREE_WITHIN).await;
        Ok(())
    }

    pub async fn report(&mut self, region: usize) {
        let cost = self.chargeable(region, self.random_cost() * self.rng.int(1, 2));
        self.note(format!("r{region} reports {cost}"));
        self.world.regions[region].report(NAME, CUSTOMER, Tokens::whole(cost)).await;
        self.charge(region, cost);
        sleep(AGREE_WITHIN).await;
    }

    /// Refunds in any region, and sometimes more than was charged. The estimates count as settled by that.
    pub async fn refund(&mut self, region: usize) -> Checked {
        let used =
            if self.shape.slides() { self.counter.reference.used().floor() } else { self.counter.billed() };
        let amount = (used * self.rng.pick(&[5, 50, 100, 120]) / 100).max(1);
        self.estimates.clear();
        if self.shape.kind == Kind::Bucket {
            // Its room may be in any region, which tells the others within this time.
            sleep(AGREE_WITHIN).await;
        }
        let taken = amount - self.ask(region, -amount).await?.not_refunded.cast_signed();
        let allowed = self.allowed_refund(region, amount);
        // `not_refunded` is rounded down.
        let taken =
            if self.shape.kind == Kind::Bucket && taken == allowed.end() + 1 { taken - 1 } else { taken };
        self.expect(&format!("N1: r{region} refunds"), taken, allowed)?;
        let was_in_debt = self.counter.left(region) < 0;
        self.charge(region, -taken);
        if was_in_debt || self.shape.kind == Kind::Bucket && taken < amount {
            // Until it has reached the pool, it would pay for what is charged meanwhile.
            sleep(Micros::seconds(1)).await;
        }
        Ok(())
    }

    fn admit(&mut self, region: usize, cost: i64) -> Checked {
        self.expect(&format!("N1: r{region} admits"), cost, 0..=*self.allowed_spending(region).end())?;
        self.charge(region, cost);
        Ok(())
    }

    fn random_cost(&self) -> i64 {
        (self.counter.limit() * self.rng.pick(&[1, 5, 12, 40, 60, 200, 200, 450, 900]) / 1_000).max(1)
    }

    /// A token bucket forgives a large debt, so its callers make none.
    fn chargeable(&self, region: usize, cost: i64) -> i64 {
        if self.shape.kind == Kind::Bucket { cost.min(self.largest_lawful(region)) } else { cost }
    }
}
