//! Reads each bucket's row and balance, once the cluster has come to rest.

use super::api::Api;
use super::cast::Part;
use super::sleep;
use crate::audit::Audit;
use crate::judge::AGREE_WITHIN;
use crate::ledger::{Ledger, Statement};
use crate::oracle::Outcome;
use crate::play::Decision;
use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use quorate_limiter::calls::Operation;
use quorate_quota::amount::Micros;
use quorate_quota::verdict::Reason;
use tokio::time::Instant;

/// Books that are wrong are read again until they have not changed for so long, or the second time is up.
const STEADY_FOR: Micros = Micros::seconds(10);
const PATIENCE: Micros = Micros::seconds(45);
const POLL_INTERVAL: Micros = Micros::seconds(2);

pub(super) struct Reader<'a, A> {
    pub api: &'a A,
    pub parts: &'a [Part],
    pub began: Instant,
}

impl<A: Api> Reader<'_, A> {
    pub async fn read(&self, ledger: &mut Ledger, gives_back: bool) -> anyhow::Result<()> {
        self.read_at_rest(ledger).await?;
        if !gives_back
            || !ledger
                .buckets
                .iter()
                .any(|own| own.statement.is_withholding && own.statement.remaining.is_some())
        {
            return Ok(());
        }
        let deadline = self.now() + PATIENCE;
        let has_balance = |name: &String| {
            ledger
                .buckets
                .iter()
                .any(|own| own.statement.remaining.is_some() && *ledger.policy_of(own).name == **name)
        };
        while self.now() < deadline
            && self.api.withholding().await.is_ok_and(|all| all.iter().any(has_balance))
        {
            // It is refused until the loss has settled.
            let _ = self.api.give_back().await;
            sleep(POLL_INTERVAL).await;
        }
        let before = Vec::from_iter(ledger.buckets.iter().map(|bucket| bucket.statement.remaining));
        self.read_at_rest(ledger).await?;
        for (bucket, before) in ledger.buckets.iter_mut().zip(before) {
            bucket.statement.remaining_after_give_back =
                std::mem::replace(&mut bucket.statement.remaining, before);
        }
        Ok(())
    }

    async fn read_at_rest(&self, ledger: &mut Ledger) -> anyhow::Result<()> {
        sleep(AGREE_WITHIN).await;
        let (deadline, mut changed) = (self.now() + PATIENCE, self.now());
        loop {
            let is_last = self.now() >= deadline;
            match self.statements(ledger).await {
                Err(error) if is_last => return Err(error.context("the rows and balances cannot be read")),
                Err(_) => changed = self.now(),
                Ok(statements) => {
                    for (bucket, statement) in ledger.buckets.iter_mut().zip(statements) {
                        if std::mem::replace(&mut bucket.statement, statement) != bucket.statement {
                            changed = self.now();
                        }
                    }
                    ledger.end = self.now();
                    if is_last || self.now() - changed >= STEADY_FOR || Audit::books_agree(ledger) {
                        return Ok(());
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// By bucket.
    async fn statements(&self, ledger: &Ledger) -> anyhow::Result<Vec<Statement>> {
        let balances = try_join_all(self.parts.iter().map(|part| self.balances(part))).await?;
        let (withholding, mut all) = (self.api.withholding().await?, Vec::new());
        for bucket in &ledger.buckets {
            let policy = ledger.policy_of(bucket);
            // Only a balance comes to rest, and a rate's `remaining` does not.
            let reader = bucket.callers.first().filter(|_| ledger.has_one_window(bucket));
            let mut own = reader.into_iter().flat_map(|caller| &balances[*caller]);
            all.push(Statement {
                row: match policy.keeps_usage {
                    Some(_) => Some(self.api.usage(policy, bucket).await.context("usage")?),
                    None => None,
                },
                remaining: own.find(|(name, _)| **name == *policy.name).map(|(_, remaining)| *remaining),
                remaining_after_give_back: None,
                expired: match ledger.promotion(bucket) {
                    Some(_) => self.api.expired(policy, bucket).await.context("balances")?,
                    None => None,
                },
                is_withholding: withholding.iter().any(|name| **name == *policy.name),
            });
        }
        Ok(all)
    }

    /// What remains under each policy, as a check without a cost tells the customer.
    async fn balances(&self, part: &Part) -> anyhow::Result<Vec<(String, i64)>> {
        let attributes =
            Vec::from_iter(part.attributes.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        let (operation, domain) = (Operation::Check, &part.domain);
        let read = Decision {
            operation,
            domain,
            attributes: &attributes,
            cost: 0,
            costs: None,
            id: None,
            is_estimate: false,
        };
        let reply = self.api.decide(part.home, read).await;
        let has_store = reply.entries.iter().all(|entry| entry.reason != Reason::StoreUnavailable);
        ensure!(
            has_store && matches!(reply.outcome, Outcome::Allowed | Outcome::Denied),
            "a region cannot decide"
        );
        Ok(reply.entries.into_iter().filter_map(|entry| Some((entry.policy, entry.remaining?))).collect())
    }

    fn now(&self) -> Micros {
        Micros::from_duration(self.began.elapsed())
    }
}
