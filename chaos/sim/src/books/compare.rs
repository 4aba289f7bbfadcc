//! Compares the cluster's numbers with the counter's.

use super::history::{Checked, History};
use crate::machine::sleep;
use quorate_quota::amount::Micros;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;

/// A caller that spends everything retries this often in all, a second apart.
const RETRIES: usize = 4;

impl History<'_> {
    pub async fn compare(&self) -> Checked {
        let used = self.counter.billed();
        for region in 0..self.shape.regions() {
            let answer = self.ask(region, 0).await?;
            let remaining = answer.remaining.cast_signed();
            self.expect(
                &format!("N2: `remaining` in r{region} is"),
                remaining,
                self.allowed_remaining(region),
            )?;
            if self.shape.keeps_usage {
                self.expect(&format!("N3: `used` in r{region} is"), answer.used.unwrap_or(-1), used..=used)?;
            }
        }
        let billed =
            self.world.bound.with_pool(|pool| pool.usage().rows(None, None).map(|row| row.used).sum());
        let due = if self.shape.keeps_usage { self.used_before + used } else { 0 };
        self.expect("N3: the invoices have", billed, due..=due)
    }

    /// Spends all that is left: in one region, or under `split` in each.
    pub async fn spend_all(&self) -> Checked {
        let (count, one) = (self.shape.regions(), self.rng.index(self.shape.regions()));
        for region in if self.counter.is_split() { 0..count } else { one..one + 1 } {
            let allowed = self.allowed_spending(region);
            let mut spent = self.spend(region, *allowed.start()).await?;
            let excess = allowed.end() + 1 - spent;
            if self.ask(region, excess).await?.allowed {
                spent += excess;
            }
            self.expect(&format!("N4: r{region} can spend"), spent, allowed)?;
        }
        Ok(())
    }

    /// Returns how much of `amount` passes.
    async fn spend(&self, region: usize, amount: i64) -> Checked<i64> {
        let (mut spent, mut retries) = (0, 0);
        while spent < amount && retries <= RETRIES {
            let cost = (amount - spent).min(self.counter.limit() / 2);
            if self.ask(region, cost).await?.allowed {
                spent += cost;
            } else {
                retries += 1;
                sleep(Micros::seconds(1)).await;
            }
        }
        Ok(spent)
    }

    pub fn expect(&self, what: &str, found: i64, allowed: RangeInclusive<i64>) -> Checked {
        self.world.must_pass.fetch_add(1, Ordering::Relaxed);
        if allowed.contains(&found) {
            return Ok(());
        }
        Err(self.difference(format!("{what} {found}, and the counter allows {allowed:?}")))
    }

    pub fn difference(&self, what: String) -> String {
        let ledger = self.world.bound.with_pool(|pool| pool.bucket(self.bucket()));
        self.note(format!("{:?}, {ledger:?}", self.counter));
        format!("{what} ({:?}, {})", self.shape.kind, self.sharing.mode.name())
    }
}
