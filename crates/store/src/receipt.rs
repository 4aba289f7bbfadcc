//! Receipts: the store's records of requests' idempotency ids, so that a retry is not charged again.
//!
//! A request to the store (a [`Take`]) may carry one operation on a receipt (a [`ReceiptStep`]). The store
//! applies the step and the charges together, or neither. If the step does not apply, the store only reads
//! the request's buckets, and reports every charge as fitting.
//!
//! To *settle* a receipt is to correct its request's estimated cost. Redis packs receipts into strings called
//! *pages*. `receipts.lua` does in Redis what [`Receipts`] does in memory.

mod report_ids;

use super::take::{Take, Taken};
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerId;
use std::collections::{HashMap, VecDeque};
use std::num::NonZeroU32;

/// The bytes that one receipt takes if it has its own Redis key, or is in the embedded store.
const UNPACKED_RECEIPT_BYTES: u64 = 200;
/// How many receipts packed into pages take as much memory as one receipt with its own key.
const OWN_KEY_ROOM: u64 = 7;
/// The mean number of receipts in a page when the store is full. Larger pages take longer to write, and
/// smaller ones need more keys.
const RECEIPTS_PER_PAGE: u64 = 48;
/// How long a receipt is kept after [`ReceiptAction::Retire`]. This outlasts a request's wait to be sent plus
/// its call, at the longest `store.redis.timeout`.
const RETIRED_LIFETIME: Micros = Micros::seconds(12);

/// Identifies a receipt. It is a hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct ReceiptId(pub [u8; 16]);

/// How long a store keeps receipts, and how many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ReceiptLimits {
    pub lifetime: Micros,
    /// The most receipts that the store keeps, if all are packed into pages.
    pub max: u64,
    /// The number of Redis strings over which the receipts are spread.
    pub pages: NonZeroU32,
}

impl ReceiptLimits {
    #[must_use]
    pub fn new(lifetime: Micros, memory_mib: u32) -> Self {
        let max = (u64::from(memory_mib) << 20) / UNPACKED_RECEIPT_BYTES * OWN_KEY_ROOM;
        let pages = NonZeroU32::new(u32::try_from(max / RECEIPTS_PER_PAGE).unwrap_or(u32::MAX));
        Self { lifetime, max, pages: pages.unwrap_or(NonZeroU32::MIN) }
    }
}

/// The customer that a receipt belongs to, which may select the receipt's shard in a Redis Cluster. All steps
/// on one receipt must therefore name the same customer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum ReceiptCustomer {
    /// No limit of the request has a customer.
    #[default]
    None,
    /// All limits of the request are this customer's.
    Alone(CustomerId),
    /// The request has limits of this customer, and other limits too.
    Shared(CustomerId),
}

impl ReceiptCustomer {
    /// The customer, if any, for the receipt of a request whose limits belong to these `customers`. Their
    /// order does not matter.
    #[must_use]
    pub fn of(customers: impl IntoIterator<Item = Option<CustomerId>>) -> Self {
        let mut customers = customers.into_iter();
        let first = customers.next().flatten().map_or(Self::None, Self::Alone);
        customers.fold(first, |home, next| match home {
            Self::Alone(customer) if next == Some(customer) => home,
            _ => home.customer().into_iter().chain(next).min().map_or(Self::None, Self::Shared),
        })
    }

    #[must_use]
    pub fn customer(self) -> Option<CustomerId> {
        match self {
            Self::None => None,
            Self::Alone(customer) | Self::Shared(customer) => Some(customer),
        }
    }
}

/// How long the store keeps a new receipt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum ReceiptRetention {
    /// For [`ReceiptLimits::lifetime`].
    #[default]
    AsUsual,
    /// For [`ReceiptStep::BRIEF_LIFETIME`]. The store achieves that by backdating the receipt.
    Briefly,
    /// Like `AsUsual`, but the id alone is also remembered [for a day](report_ids). Reports of usage need
    /// that.
    ForADay,
    /// Marks a step on an existing receipt that is [sent again](crate::resend) after a failover. If the
    /// receipt has expired since, the charges are taken without it.
    MayHaveExpired,
}

/// The operation that a request performs on its receipt, such as writing or settling it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ReceiptStep {
    pub id: ReceiptId,
    /// The receipt's customer, which may select its shard in a Redis Cluster.
    pub home: ReceiptCustomer,
    pub action: ReceiptAction,
    /// A hash of the request's content, which tells a retry from another request with the same id.
    pub digest: [u8; 16],
    /// A cluster time within the quota windows that the request charges. The store only keeps it, and returns
    /// it with the receipt.
    pub windows_at: Micros,
    pub kept: ReceiptRetention,
    pub limits: ReceiptLimits,
}

impl ReceiptStep {
    /// How long a receipt with [`ReceiptRetention::Briefly`] lasts.
    pub const BRIEF_LIFETIME: Micros = Micros::seconds(60);

    fn issued_at(&self, now: Micros) -> Micros {
        let skipped = (self.limits.lifetime - Self::BRIEF_LIFETIME).or_zero();
        whole_millis(if self.kept == ReceiptRetention::Briefly { now - skipped } else { now })
    }
}

/// The operation on a receipt. The discriminants match `receipts.lua`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum ReceiptAction {
    /// Only looks the receipt up. The request is never charged, and has no usage.
    Read = 0,
    /// Applies if there is no such receipt, and writes one if the request is allowed.
    Issue = 1,
    /// Marks an existing receipt as settled. Applies only once.
    Settle = 2,
    /// Removes a receipt, unless a retry has relied on it.
    Revoke = 3,
    /// Settles a receipt that only requests in flight still need. The receipt at once stops counting towards
    /// the store's capacity, and expires soon.
    Retire = 4,
}

/// What became of a [`ReceiptStep`] whose request was not denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiptOutcome {
    Applied,
    /// The store has no such receipt, and no room to write it. The charges of a [`ReceiptAction::Issue`] are
    /// taken anyway.
    NoRoom,
    /// There is no such receipt, so nothing was charged.
    Absent,
    /// The receipt exists, but the step does not apply to it, as for a retry. Nothing was charged.
    Found(FoundReceipt),
}

impl ReceiptOutcome {
    /// Whether the store skipped the request's charges because of this outcome.
    #[must_use]
    pub fn skips_charges(self) -> bool {
        matches!(self, Self::Absent | Self::Found(_))
    }
}

/// What the store reports of a receipt to which a step did not apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FoundReceipt {
    /// The request has the same content as the one that issued the receipt or, if it is settled, the one that
    /// settled it.
    pub is_same: bool,
    pub is_settled: bool,
    pub age: Micros,
    /// The receipt's [`ReceiptStep::windows_at`].
    pub windows_at: Micros,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReceiptStage {
    Issued,
    /// A retry has found the receipt, so it can no longer be revoked.
    Repeated,
    Settled,
    Retired,
}

#[derive(Clone, Copy, Debug)]
struct Receipt {
    stage: ReceiptStage,
    digest: [u8; 16],
    /// When the receipt was written. In whole milliseconds, to match Redis.
    issued_at: Micros,
    /// How much is added to the age of a retired receipt, so that it expires soon.
    backdated_by: Micros,
    windows_at: Micros,
}

/// The receipts of the embedded store.
#[derive(Clone, Debug, Default)]
pub struct Receipts {
    by_id: HashMap<ReceiptId, Receipt>,
    /// The receipts by time of issue, oldest first. The second queue has those with
    /// [`ReceiptRetention::Briefly`].
    issued: [VecDeque<(Micros, ReceiptId)>; 2],
    /// How many receipts in `by_id` are not retired.
    counted: u64,
    report_ids: report_ids::ReportIds,
}

impl Receipts {
    /// Runs `charge` on a request and applies its receipt step. If the step does not apply, as for a retry,
    /// `charge` gets a copy of the request that only reads.
    ///
    /// # Errors
    /// Those of `charge`.
    pub fn charge_once<E>(
        &mut self,
        take: &Take,
        now: Micros,
        charge: impl FnOnce(&Take) -> Result<Taken, E>,
    ) -> Result<Taken, E> {
        let Some(step) = &take.receipt else { return charge(take) };
        if let Some(refusal) = self.refuse(step, now) {
            return Ok(charge(&take.as_reading())?.with_receipt(Some(refusal)));
        }
        let taken = charge(take)?;
        let outcome = taken.allowed.then(|| self.apply(step, taken.now));
        Ok(taken.with_receipt(outcome))
    }

    /// Returns the outcome if the step does not apply. After `None`, the caller must take the charges, and
    /// then call [`Self::apply`].
    pub(super) fn refuse(&mut self, step: &ReceiptStep, now: Micros) -> Option<ReceiptOutcome> {
        self.expire(now - step.limits.lifetime);
        let is_full = self.is_full(step);
        let age_of = |receipt: &Receipt| now - receipt.issued_at + receipt.backdated_by;
        if self.by_id.get(&step.id).is_some_and(|receipt| age_of(receipt) >= step.limits.lifetime) {
            self.remove(step.id);
        }
        let Some(receipt) = self.by_id.get_mut(&step.id) else {
            if let Some(found) = self.report_ids.find(step, now) {
                return Some(ReceiptOutcome::Found(found));
            }
            return match step.action {
                ReceiptAction::Issue => None,
                _ if step.kept == ReceiptRetention::MayHaveExpired => None,
                ReceiptAction::Read if is_full => Some(ReceiptOutcome::NoRoom),
                _ => Some(ReceiptOutcome::Absent),
            };
        };
        match (step.action, receipt.stage) {
            (
                ReceiptAction::Settle | ReceiptAction::Retire,
                ReceiptStage::Issued | ReceiptStage::Repeated,
            )
            | (ReceiptAction::Revoke, ReceiptStage::Issued) => return None,
            (ReceiptAction::Issue, ReceiptStage::Issued) => receipt.stage = ReceiptStage::Repeated,
            _ => {}
        }
        let is_same = receipt.digest == step.digest;
        let is_settled = matches!(receipt.stage, ReceiptStage::Settled | ReceiptStage::Retired);
        let (age, windows_at) = (age_of(receipt), receipt.windows_at);
        Some(ReceiptOutcome::Found(FoundReceipt { is_same, is_settled, age, windows_at }))
    }

    /// Applies the step of a request that was allowed.
    pub(super) fn apply(&mut self, step: &ReceiptStep, now: Micros) -> ReceiptOutcome {
        let &ReceiptStep { id, digest, windows_at, .. } = step;
        self.report_ids.apply(step, now);
        match step.action {
            ReceiptAction::Issue if self.is_full(step) => return ReceiptOutcome::NoRoom,
            ReceiptAction::Issue => {
                let (stage, issued_at, backdated_by) =
                    (ReceiptStage::Issued, step.issued_at(now), Micros::ZERO);
                self.by_id.insert(id, Receipt { stage, digest, issued_at, backdated_by, windows_at });
                self.issued[usize::from(step.kept == ReceiptRetention::Briefly)].push_back((issued_at, id));
                self.counted += 1;
            }
            ReceiptAction::Settle => {
                self.by_id
                    .entry(id)
                    .and_modify(|receipt| (receipt.stage, receipt.digest) = (ReceiptStage::Settled, digest));
            }
            ReceiptAction::Revoke => self.remove(id),
            ReceiptAction::Retire => {
                if let Some(receipt) = self.by_id.get_mut(&id) {
                    let backdated = whole_millis(now + RETIRED_LIFETIME - step.limits.lifetime);
                    receipt.backdated_by = (receipt.issued_at - backdated).or_zero();
                    (receipt.stage, receipt.digest) = (ReceiptStage::Retired, digest);
                    self.counted -= 1;
                }
            }
            ReceiptAction::Read => {}
        }
        ReceiptOutcome::Applied
    }

    fn is_full(&self, step: &ReceiptStep) -> bool {
        self.counted * OWN_KEY_ROOM >= step.limits.max
    }

    fn remove(&mut self, id: ReceiptId) {
        self.counted -=
            u64::from(self.by_id.remove(&id).is_some_and(|gone| gone.stage != ReceiptStage::Retired));
    }

    fn expire(&mut self, issued_until: Micros) {
        for queue in 0..self.issued.len() {
            while let Some((at, id)) =
                self.issued[queue].front().copied().filter(|(at, _)| *at <= issued_until)
            {
                self.issued[queue].pop_front();
                if self.by_id.get(&id).is_some_and(|receipt| receipt.issued_at == at) {
                    self.remove(id);
                }
            }
        }
    }
}

fn whole_millis(time: Micros) -> Micros {
    Micros(time.0 - time.0.rem_euclid(1_000))
}
