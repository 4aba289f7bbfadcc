//! The on-disk form of the backlog. All types in this file are a stored format.
//!
//! The *backlog* holds the costs that were admitted while the store was down. A *receipt* is the store's
//! record of a request id, by which it recognizes a retry or a settlement.

use super::{Backlog, BacklogCall, key_of};
use crate::state::counter::Counter;
use crate::state::deferred_cost::{DeferredCost, LimitRefill};
use crate::state::plan_debts::ChargedPlan;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Rate, Scale, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::matching::MatchedCharge;
use quorate_store::{
    ReceiptAction, ReceiptCustomer, ReceiptId, ReceiptLimits, ReceiptRetention, ReceiptStep,
};
use serde::{Deserialize, Deserializer, Serialize};

/// The backlog on disk. Times are stored as ages, since the next daemon may have another monotonic clock.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedBacklog {
    /// When the backlog was saved, by the wall clock.
    pub at: Micros,
    /// Whether the file is complete: the daemon admitted nothing after saving it, and the Raft log knows of
    /// any usage that the daemon has lost.
    pub is_whole: bool,
    sums: Vec<SavedCost>,
    reports: Vec<SavedReport>,
    /// Set if the reports may have been sent: the id of a receipt that was issued before all of theirs. While
    /// the store has that receipt, it has theirs too. Files of releases up to 0.5.0 end before this field.
    #[serde(deserialize_with = "none_at_the_end")]
    pub witness: Option<ReceiptId>,
    /// For each of `reports`: the customer on whose Redis Cluster shard its receipt is stored.
    #[serde(deserialize_with = "none_at_the_end")]
    homes: Vec<ReceiptCustomer>,
    /// How long the receipt is kept, for each of `reports`. Files of releases up to 0.7.0 end before this
    /// field.
    #[serde(deserialize_with = "none_at_the_end")]
    kept: Vec<ReceiptRetention>,
    /// The [`DeferredCost::plan`] of each of `sums`, and then of each cost of `reports`.
    #[serde(deserialize_with = "none_at_the_end")]
    plans: Vec<Option<Box<ChargedPlan>>>,
}

/// Deserializes a field that older files lack, and gives its default if the file ends before it.
fn none_at_the_end<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Ok(T::deserialize(from).unwrap_or_default())
}

impl SavedBacklog {
    pub fn with_witness(self, witness: Option<ReceiptId>) -> Self {
        Self { witness, ..self }
    }

    /// Whether the saved backlog has per-bucket sums of costs that have no receipt yet.
    pub fn has_open_sums(&self) -> bool {
        !self.sums.is_empty()
    }

    pub fn report_ids(&self) -> impl Iterator<Item = ReceiptId> {
        self.reports.iter().map(|report| report.id)
    }
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SavedReport {
    id: ReceiptId,
    action: ReceiptAction,
    digest: [u8; 16],
    windows_at: Micros,
    is_brief: bool,
    /// The age of the caller's request. `None` if the report is a sum of several requests' costs.
    call_age: Option<Micros>,
    costs: Vec<SavedCost>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SavedCost {
    charge: MatchedCharge,
    bucket: Option<BucketId>,
    counter: Option<(BucketId, Window, Micros, Vec<u8>)>,
    scale: Scale,
    refill: Option<(Rate, Tokens, Micros)>,
}

impl SavedCost {
    fn of(cost: &DeferredCost, now: Micros) -> Self {
        Self {
            charge: cost.charge,
            bucket: cost.bucket,
            counter: cost.counter.as_ref().map(|c| (c.bucket, c.window, c.ttl, c.label.to_vec())),
            scale: cost.scale,
            refill: cost.refill.map(|refill| (refill.rate, refill.cap, now - refill.since)),
        }
    }

    fn restore(self, saved_at: Micros, plan: Option<Box<ChargedPlan>>) -> DeferredCost {
        let counter = |(bucket, window, ttl, label): (_, _, _, Vec<u8>)| {
            Box::new(Counter { bucket, window, ttl, label: label.into() })
        };
        DeferredCost {
            charge: self.charge,
            bucket: self.bucket,
            counter: self.counter.map(counter),
            scale: self.scale,
            plan,
            refill: self.refill.map(|(rate, cap, age)| LimitRefill { rate, cap, since: saved_at - age }),
        }
    }
}

impl Backlog {
    /// The backlog in its stored form, without the reports that are being sent. `is_last` says that the
    /// daemon admits nothing more.
    pub fn save(&self, is_last: bool) -> SavedBacklog {
        let now = clock::now();
        let report = |BacklogCall { step, costs, .. }: &BacklogCall| SavedReport {
            id: step.id,
            action: step.action,
            digest: step.digest,
            windows_at: step.windows_at,
            is_brief: step.kept == ReceiptRetention::Briefly,
            call_age: self.calls.get(&key_of(step)).map(|call| now - call.at),
            costs: costs.iter().map(|cost| SavedCost::of(cost, now)).collect(),
        };
        let costs = self.sums.values().chain(self.reports.iter().flat_map(|report| &*report.costs));
        SavedBacklog {
            at: clock::wall(),
            is_whole: is_last && self.reports.len() == self.sealed + self.calls.len(),
            sums: self.sums.values().map(|sum| SavedCost::of(sum, now)).collect(),
            reports: self.reports.iter().map(report).collect(),
            witness: None,
            homes: self.reports.iter().map(|report| report.step.home).collect(),
            kept: self.reports.iter().map(|report| report.step.kept).collect(),
            plans: costs.map(|cost| cost.plan.clone()).collect(),
        }
    }

    /// Fills an empty backlog.
    pub fn restore(&mut self, saved: SavedBacklog, limits: ReceiptLimits) {
        let saved_at = clock::now() - (clock::wall() - saved.at).or_zero();
        let (mut plans, mut kept) = (saved.plans.into_iter(), saved.kept.into_iter());
        for sum in saved.sums.into_iter().map(|sum| sum.restore(saved_at, plans.next().flatten())) {
            self.bytes += sum.bytes();
            self.sums.insert(sum.key(), sum);
        }
        let mut homes = saved.homes.into_iter();
        for SavedReport { id, action, digest, windows_at, is_brief, call_age, costs } in saved.reports {
            let home = homes.next().unwrap_or_default();
            let kept = kept.next().unwrap_or(if is_brief {
                ReceiptRetention::Briefly
            } else {
                ReceiptRetention::AsUsual
            });
            let step = ReceiptStep { id, home, action, digest, windows_at, kept, limits };
            let costs =
                costs.into_iter().map(|cost| cost.restore(saved_at, plans.next().flatten())).collect();
            self.push(step, costs, call_age.map(|age| saved_at - age));
        }
    }
}
