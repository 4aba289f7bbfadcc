//! What a cluster must be able to do for a history, and the names that it uses.

use crate::judge::history::{Action, Answer, Bill, Trouble};
use quorate_limiter::calls::Operation;
use quorate_quota::amount::Micros;

/// Simulated or real daemons, as their callers and operators reach them.
#[expect(async_fn_in_trait, reason = "a history is played on one thread")]
pub trait Cluster {
    /// True time since the run began.
    fn now(&self) -> Micros;

    /// `None` if the outcome is unknown.
    async fn ask(&self, place: Place, question: Question<'_>) -> Option<Response>;

    /// Sends an action to a region's member, and returns whether that has confirmed it. The `id` is the same
    /// for each try.
    async fn act(&self, region: usize, action: &Action, id: String) -> bool;

    /// Returns once the fault is fixed, after `length` or as soon as it can be.
    async fn suffer(&self, trouble: Trouble, region: usize, length: Micros) -> anyhow::Result<()>;

    /// The policies that withhold tokens which an operator can give back.
    async fn withholding(&self) -> anyhow::Result<Vec<usize>>;

    /// One for each row of usage.
    async fn rows(&self) -> anyhow::Result<Vec<Bill>>;
}

/// A daemon. In each region the member is number 0, and its replicas follow.
#[derive(Clone, Copy, Debug)]
pub struct Place {
    pub region: usize,
    pub daemon: usize,
}

#[derive(Clone, Copy, Debug)]
pub enum Question<'a> {
    Decide(Decision<'a>),
    Settle { receipt: &'a str, cost: Option<i64>, costs: &'a [(&'a str, i64)] },
    Release { permits: &'a str },
    Pause { domain: &'a str, attributes: &'a [(&'a str, &'a str)], length: Micros },
}

/// The body of a check, a report or an acquisition.
#[derive(Clone, Copy, Debug)]
pub struct Decision<'a> {
    pub operation: Operation,
    pub domain: &'a str,
    pub attributes: &'a [(&'a str, &'a str)],
    pub cost: i64,
    pub costs: Option<&'a [(&'a str, i64)]>,
    pub id: Option<&'a str>,
    pub is_estimate: bool,
}

/// An answer, with what its caller needs to settle or release it.
#[derive(Clone, Debug, Default)]
pub struct Response {
    pub answer: Answer,
    pub receipt: Option<String>,
    pub permits: Option<String>,
}

/// A policy's name, which is also its only key.
pub fn key(policy: usize) -> String {
    format!("p{policy}")
}

pub fn key_number(key: &str) -> Option<usize> {
    key.strip_prefix('p')?.parse().ok()
}

pub fn tenant_name(tenant: usize) -> String {
    format!("t{tenant}")
}

pub fn tenant_number(name: &str) -> Option<usize> {
    name.strip_prefix('t')?.parse().ok()
}
