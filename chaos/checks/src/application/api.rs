//! What a cluster must be able to do for an application.

use crate::ledger::{Bucket, Costs, Entry, Row};
use crate::oracle::Outcome;
use crate::play::Decision;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerTerms;
use quorate_quota::policy::Policy;

/// Simulated or real daemons, as an application and its back office reach them. A region with several daemons
/// gives its requests to each in turn.
#[expect(async_fn_in_trait, reason = "an application runs on one thread")]
pub trait Api {
    /// The region to which a load balancer now sends the requests that are meant for this one.
    fn route(&self, region: usize) -> usize {
        region
    }

    async fn decide(&self, region: usize, decision: Decision<'_>) -> Reply;

    /// `None` if it must be sent again.
    async fn settle(&self, region: usize, receipt: &str, actual: &Costs) -> Option<Settled>;

    /// Returns whether the permits have surely ended.
    async fn release(&self, region: usize, permits: &str) -> bool;

    /// Registers a customer, or replaces its terms.
    async fn set_customer(&self, region: usize, name: &str, terms: &CustomerTerms) -> anyhow::Result<()>;

    async fn top_up(&self, region: usize, top_up: TopUp<'_>) -> anyhow::Result<()>;

    /// The Unix time by the cluster's clock, which may differ from this machine's.
    async fn time(&self) -> anyhow::Result<Micros>;

    /// How much of a customer's credit has expired. `None` if the cluster does not show the bucket.
    async fn expired(&self, policy: &Policy, bucket: &Bucket) -> anyhow::Result<Option<i64>>;

    async fn usage(&self, policy: &Policy, bucket: &Bucket) -> anyhow::Result<Row>;

    /// The names of the policies that withhold tokens.
    async fn withholding(&self) -> anyhow::Result<Vec<String>>;

    /// Gives back all that can be given back by now.
    async fn give_back(&self) -> anyhow::Result<()>;
}

#[derive(Clone, Copy, Debug)]
pub struct TopUp<'a> {
    pub policy: &'a Policy,
    pub bucket: &'a Bucket,
    pub amount: i64,
    pub id: &'a str,
    /// By [the cluster's clock](Api::time), in whole seconds.
    pub expires: Option<Micros>,
}

#[derive(Clone, Debug)]
pub struct Reply {
    pub outcome: Outcome,
    /// It may have been charged, although it was not admitted.
    pub is_in_doubt: bool,
    pub entries: Vec<Entry>,
    pub receipt: Option<String>,
    /// The cluster holds its estimate until that is settled.
    pub is_open: bool,
    pub permits: Option<String>,
}

impl Reply {
    /// No answer has come. A request that has not `reached` a daemon has cost nothing.
    #[must_use]
    pub fn none(reached: bool) -> Self {
        Self {
            outcome: Outcome::Unknown,
            is_in_doubt: reached,
            entries: Vec::new(),
            receipt: None,
            is_open: false,
            permits: None,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Settled {
    /// False if the receipt was forgotten or refused.
    pub is_confirmed: bool,
    pub entries: Vec<Entry>,
}
