//! The *receipt* that a caller gets with an admitted request, and its encoding. The caller sends it back to
//! *settle* the request: to replace the estimated cost with the actual one.
//!
//! The *store* is the region's Redis, or its in-memory substitute. A *plan* is the quotas whose `then` names
//! one prepaid credit, which pays once they are used up. An *open estimate* is a charge that counts against
//! its limits, but is not billed until it is settled.
//!
//! A receipt lists what each limit was charged. The store knows only the receipt's id, and lets it be settled
//! once. A checksum ties the charges to the id. A receipt needs no signature, since a forged one could do no
//! more than a usage report. In the encoding, extra data travels as pseudo-estimates with reserved policy
//! ids.

use super::calls::Costs;
use super::policy::active::ActivePolicies;
use super::state::Core;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_quota::matching::{CHARGES_MAX, RequestError, Subject, UnknownCost, priced};
use quorate_quota::policy::{Policy, RegionName};
use quorate_quota::verdict::Verdict;
use quorate_store::{ReceiptCustomer, ReceiptId};
use serde::{Deserialize, Serialize};
use smallvec::{SmallVec, smallvec};
use std::iter::once;
use std::sync::Arc;

/// The first byte of an encoded receipt.
const VERSION: u8 = 1;
/// The reserved policy id of the first pseudo-estimate in an encoded receipt, which holds the checksum.
const CHECKSUM_POLICY: u32 = u32::MAX - 1;
/// The reserved policy id of a pseudo-estimate whose `cost` is the `window_start` of the preceding estimate,
/// in seconds.
const WINDOW_POLICY: u32 = u32::MAX - 2;
/// Marks an extra entry, after the estimates, that names the customer whose Redis Cluster shard stores the
/// receipt. No real policy has this id.
const HOME_POLICY: u32 = u32::MAX - 3;
/// The reserved policy id of a pseudo-estimate that marks the preceding estimate as
/// [credit](EstimateRole::Credit), and the one before that as the credit's last quota. Its `cost` is that
/// quota's size.
const CREDIT_POLICY: u32 = u32::MAX - 4;
/// The reserved policy id of a pseudo-estimate that marks the preceding estimate as a
/// [quota](EstimateRole::Quota) of the next credit, other than its last. Its `cost` is that quota's size.
const QUOTA_POLICY: u32 = u32::MAX - 5;
/// The reserved policy id of a pseudo-estimate that marks the receipt as that of an [open
/// estimate](Receipt::is_open).
const OPEN_POLICY: u32 = u32::MAX - 6;
/// The reserved policy id of a pseudo-estimate whose `cost` is the `price` of the preceding estimate.
const PRICE_POLICY: u32 = u32::MAX - 7;

/// A decoded receipt: what an admitted request was charged, and in which region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Receipt {
    pub(super) id: ReceiptId,
    /// The customer on whose Redis Cluster shard the store keeps the receipt's id.
    #[serde(skip)]
    pub(super) home: ReceiptCustomer,
    /// Whether this is the receipt of an [open estimate](quorate_quota::estimates). If so, `windows_at` is
    /// the time of its request.
    #[serde(skip)]
    pub(super) is_open: bool,
    pub(super) region: RegionName,
    /// A cluster time within the quota windows that the request was charged to. See
    /// [`ReceiptStep::windows_at`](quorate_store::ReceiptStep::windows_at).
    pub(super) windows_at: Micros,
    pub(super) estimates: Vec<Estimate>,
}

/// What a request was charged at one limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Estimate {
    pub(super) policy: u32,
    /// The bucket's id without a window.
    pub(super) name: BucketId,
    /// The amount charged, in whole tokens.
    pub(super) cost: i64,
    /// Whether the estimate came from the request's named costs, so that a settlement's plain cost does not
    /// replace it.
    pub(super) is_named: bool,
    /// Whether the estimate did not fit a shadow policy, so that it counts only as usage and not in the
    /// bucket.
    pub(super) is_only_counted: bool,
    #[serde(skip)]
    pub(super) role: EstimateRole,
    /// The start of the customer's window, if that began before `windows_at`. The window may even have ended
    /// before `windows_at`. That happens when a customer's subscription is restarted, since the restart is
    /// dated to a whole second and takes a while to reach the region.
    #[serde(skip)]
    pub(super) window_start: Option<Micros>,
    /// The multiplier from the policy's `prices` that applied to the request. It multiplies the actual cost
    /// too.
    #[serde(skip)]
    pub(super) price: Option<u32>,
}

/// Whether an estimate stands alone, or is a quota's or a credit's part of one cost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum EstimateRole {
    #[default]
    Alone,
    /// The estimate is a quota's part of a cost, and the next credit in the list has paid the rest. The
    /// quota's `size` is part of the id of the counter for that payment. Receipts of 0.6.0 have size 0.
    Quota {
        size: i64,
    },
    Credit,
}

/// Resets the role to `Alone` for each quota whose credit is missing, and each credit whose quotas are
/// missing. Call this after some `estimates` were dropped.
pub(super) fn repair_roles(estimates: &mut [Estimate]) {
    for shared in estimates.chunk_by_mut(shares_cost) {
        if shared.len() == 1 || shared.last().is_some_and(|last| last.role != EstimateRole::Credit) {
            shared.iter_mut().for_each(|estimate| estimate.role = EstimateRole::Alone);
        }
    }
}

/// Whether an estimate and the `next` are parts of one cost that a plan and its credit share.
pub(super) fn shares_cost(estimate: &Estimate, next: &Estimate) -> bool {
    matches!(estimate.role, EstimateRole::Quota { .. }) && next.role != EstimateRole::Alone
}

/// What a request really cost. An estimate for which this gives no cost is left as it is.
#[derive(Clone, Copy, Debug)]
pub struct ActualCosts<'a> {
    pub cost: Option<i64>,
    pub costs: Costs<'a>,
}

impl ActualCosts<'_> {
    /// The actual cost that replaces an `estimate` of this `policy`. `None` if the estimate stays.
    pub(super) fn of(&self, policy: &Policy, estimate: &Estimate) -> Option<i64> {
        let named = policy.cost.as_ref().and_then(|name| cost_of(self.costs, name));
        named.or(self.cost.filter(|_| !estimate.is_named).map(|cost| priced(cost, estimate.price)))
    }
}

/// The tokens that the plan has paid and those that the credit has paid, given the `shared` estimates of one
/// cost.
pub(super) fn paid_by_plan_and_credit(shared: &[Estimate]) -> [i64; 2] {
    let credit = shared.last().filter(|last| last.role == EstimateRole::Credit);
    [shared.first(), credit].map(|estimate| estimate.map_or(0, |estimate| estimate.cost))
}

/// The result of settling a receipt.
#[derive(Clone, Debug, Default)]
pub struct Settlement {
    /// False if the receipt is no longer known, so that nothing has changed.
    pub is_settled: bool,
    /// The verdict, as for a report. It leaves out the limits of which only the usage has changed.
    pub verdict: Verdict,
    /// The names in [`ActualCosts::costs`] that no policy of the receipt charges.
    pub unknown_costs: Vec<String>,
}

/// Why a receipt was not settled.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettleError {
    #[error("is no receipt; send it as the check's answer had it")]
    Malformed,
    #[error(transparent)]
    Costs(#[from] RequestError),
    #[error("replaces nothing, since all estimates were named; send the true amounts in `costs`")]
    Unnamed,
    #[error("the receipt is one of region `{region}`; send it there")]
    OtherRegion { region: RegionName },
    #[error("the receipt is settled already, with other costs; send the difference to /v1/report")]
    OtherCosts,
    #[error("the region cannot settle the receipt now, or does not know whether it did; send it again")]
    Unavailable,
}

impl Receipt {
    pub(super) fn encode(mut self) -> String {
        let role_at = |at: Option<usize>| at.and_then(|at| self.estimates.get(at)).map(|of| of.role);
        let with_notes = |(at, estimate): (usize, &Estimate)| {
            let role = match (role_at(at.checked_sub(1)), estimate.role, role_at(Some(at + 1))) {
                (Some(EstimateRole::Quota { size }), EstimateRole::Credit, _) => Some((CREDIT_POLICY, size)),
                (_, EstimateRole::Quota { size }, Some(EstimateRole::Quota { .. })) => {
                    Some((QUOTA_POLICY, size))
                }
                _ => None,
            };
            let start = estimate.window_start.map(|start| (WINDOW_POLICY, start.ceil_seconds()));
            let price = estimate.price.map(|price| (PRICE_POLICY, price.into()));
            let notes = start.into_iter().chain(price).chain(role);
            once(*estimate).chain(notes.map(|(policy, cost)| Estimate {
                policy,
                cost,
                ..Estimate::default()
            }))
        };
        self.estimates = self.estimates.iter().enumerate().flat_map(with_notes).collect();
        if !self.estimates.is_empty() {
            self.estimates.extend(self.home.customer().map(|customer| Estimate {
                policy: HOME_POLICY,
                name: customer.mark(BucketId([0; 16])),
                is_named: self.home == ReceiptCustomer::Alone(customer),
                ..Estimate::default()
            }));
            self.estimates
                .extend(self.is_open.then(|| Estimate { policy: OPEN_POLICY, ..Estimate::default() }));
            self.estimates.insert(0, self.checksum(&self.estimates));
        }
        URL_SAFE_NO_PAD.encode(to_bytes(&(VERSION, self)))
    }

    fn checksum(&self, estimates: &[Estimate]) -> Estimate {
        let content = to_bytes(&(self.id, &self.region, self.windows_at, estimates));
        let name = BucketId(short_hash(&content));
        Estimate { policy: CHECKSUM_POLICY, name, ..Estimate::default() }
    }

    /// Removes the checksum, or returns `None` if it is wrong. A receipt of 0.3.0 has none.
    fn verified(mut self) -> Option<Self> {
        let Some((&first, rest)) = self.estimates.split_first() else { return Some(self) };
        let expected = self.checksum(rest);
        if first.policy != expected.policy && first.name != expected.name {
            return Some(self);
        }
        self.estimates.remove(0);
        (first == expected).then_some(self)
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let ((version, receipt), rest): ((u8, Self), _) = postcard::take_from_bytes(&bytes).ok()?;
        let mut receipt = receipt.verified()?;
        for entry in std::mem::take(&mut receipt.estimates) {
            if entry.policy == WINDOW_POLICY {
                let start = Some(Micros::seconds(entry.cost))
                    .filter(|start| (Micros::ZERO..=receipt.windows_at).contains(start));
                receipt.estimates.last_mut()?.window_start = Some(start?);
            } else if entry.policy == PRICE_POLICY {
                receipt.estimates.last_mut()?.price = Some(entry.cost.try_into().ok()?);
            } else if entry.policy == CREDIT_POLICY {
                let [quota, credit] = receipt.estimates.last_chunk_mut()?;
                (quota.role, credit.role) = (EstimateRole::Quota { size: entry.cost }, EstimateRole::Credit);
            } else if entry.policy == QUOTA_POLICY {
                receipt.estimates.last_mut()?.role = EstimateRole::Quota { size: entry.cost };
            } else if entry.policy == OPEN_POLICY {
                receipt.is_open = true;
            } else if entry.policy == HOME_POLICY {
                let home = if entry.is_named { ReceiptCustomer::Alone } else { ReceiptCustomer::Shared };
                receipt.home = home(CustomerId::in_bucket(entry.name));
            } else {
                receipt.estimates.push(entry);
            }
        }
        repair_roles(&mut receipt.estimates);
        (version == VERSION && rest.is_empty() && receipt.estimates.len() <= CHARGES_MAX).then_some(receipt)
    }

    /// Decodes the receipt that a caller has sent as `text`, and checks that this region has issued it.
    pub(super) fn read(core: &Core, text: &str) -> Result<Self, SettleError> {
        match Self::decode(text).ok_or(SettleError::Malformed)? {
            receipt if receipt.region == *core.region() => Ok(receipt),
            Self { region, .. } => Err(SettleError::OtherRegion { region }),
        }
    }

    /// Refuses `actual` costs whose names seem mistaken, so that they would replace no estimate. The estimate
    /// would then be billed, and the caller could not correct that, since a receipt is settled only once.
    pub(super) fn check(&self, active: &ActivePolicies, actual: ActualCosts<'_>) -> Result<(), SettleError> {
        if actual.cost.is_some() && actual.costs.is_empty() && self.estimates.iter().all(|of| of.is_named) {
            return Err(SettleError::Unnamed);
        }
        let open = self.estimates.iter().filter(|estimate| estimate.is_named || actual.cost.is_none());
        let mut policies = open.filter_map(|of| Some(&*active.policy(of.policy)?.policy)).peekable();
        let Some(domain) = policies.peek().copied().map(|policy| &policy.domain) else { return Ok(()) };
        Ok(check_names(active, domain, policies, actual.costs)?)
    }

    pub(super) fn unknown_costs(&self, active: &ActivePolicies, costs: Costs<'_>) -> Vec<String> {
        let known = || {
            self.estimates
                .iter()
                .filter_map(|estimate| active.policy(estimate.policy)?.policy.cost.as_deref())
        };
        let unknown = costs.iter().filter(|(name, _)| known().all(|known| known != *name));
        unknown.map(|(name, _)| (*name).to_owned()).collect()
    }
}

/// Refuses `costs` with a misspelt name, which would make the request free. A name counts as misspelt if no
/// policy of the `domain` knows it, and the cost that one of these `policies` charges is missing. Shadow
/// policies are ignored.
pub(super) fn check_names<'p>(
    active: &ActivePolicies,
    domain: &str,
    policies: impl Iterator<Item = &'p Policy>,
    costs: Costs<'_>,
) -> Result<(), RequestError> {
    let named =
        policies.filter(|policy| !policy.shadow).filter_map(|policy| Some((policy, policy.cost.as_ref()?)));
    let mut lacking = named.filter(|(_, name)| cost_of(costs, name).is_none());
    let Some((policy, name)) = lacking.next() else { return Ok(()) };
    let Some((unknown, _)) = costs.iter().find(|(name, _)| !active.matcher.has_cost(domain, name)) else {
        return Ok(());
    };
    let (unknown, policy, name) = ((*unknown).into(), Arc::clone(&policy.name), Arc::clone(name));
    Err(RequestError::UnknownCost(Box::new(UnknownCost { unknown, policy, name })))
}

pub(super) fn cost_of(costs: Costs<'_>, name: &str) -> Option<i64> {
    costs.iter().find(|(of, _)| *of == name).map(|(_, cost)| *cost)
}

/// Identifies a request's content, whatever the order of its attributes and costs.
pub(super) fn digest(
    core: &Core,
    subject: Option<Subject<'_>>,
    cost: Option<i64>,
    costs: Option<Costs<'_>>,
) -> [u8; 16] {
    let of = |entries: &[(&str, &str)]| core.redaction().bucket_id("", entries.iter().copied()).0;
    let sorted = |attributes: &[(&str, &str)]| {
        let mut attributes = SmallVec::<[_; 8]>::from_slice(attributes);
        attributes.sort_unstable();
        of(&attributes)
    };
    let parts: SmallVec<[[u8; 16]; 1]> = match subject {
        Some(Subject::Attributes(attributes) | Subject::Readings(attributes)) => {
            smallvec![sorted(attributes)]
        }
        Some(Subject::Descriptors(all)) => all.iter().map(|descriptor| of(descriptor.entries)).collect(),
        None => SmallVec::new(),
    };
    let mut costs = costs.map(SmallVec::<[_; 4]>::from_slice);
    costs.iter_mut().for_each(|costs| costs.sort_unstable());
    short_hash(&to_bytes(&(&*parts, cost, costs.as_deref())))
}

fn to_bytes(value: &impl Serialize) -> Vec<u8> {
    // Serializing to memory cannot fail.
    postcard::to_extend(value, Vec::with_capacity(256)).unwrap_or_default()
}

fn short_hash(bytes: &[u8]) -> [u8; 16] {
    blake3::hash(bytes).as_bytes().first_chunk().copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receipt(n: u8) -> Receipt {
        let estimate = Estimate {
            policy: 3,
            name: BucketId([n; 16]),
            cost: 4_000,
            is_named: true,
            ..Estimate::default()
        };
        Receipt {
            is_open: false,
            id: ReceiptId([n; 16]),
            home: ReceiptCustomer::None,
            region: "eu".into(),
            windows_at: Micros(1 << 50),
            estimates: vec![estimate; 2],
        }
    }

    #[test]
    fn a_receipt_keeps_the_windows_of_its_estimates() {
        let mut with_window = receipt(1);
        with_window.estimates[0].window_start = Some(Micros::seconds(1 << 29));
        assert_eq!(Receipt::decode(&with_window.clone().encode()), Some(with_window));
    }

    #[test]
    fn a_receipt_keeps_the_quotas_of_each_credit() {
        let [a, b, c] = [0, 7, 9].map(|size| EstimateRole::Quota { size });
        let roles = [
            EstimateRole::Alone,
            a,
            b,
            c,
            EstimateRole::Credit,
            b,
            EstimateRole::Credit,
            EstimateRole::Alone,
        ];
        let estimates = roles.map(|role| Estimate { role, ..receipt(1).estimates[0] });
        let of_plans = Receipt { estimates: estimates.into(), ..receipt(1) };
        assert_eq!(Receipt::decode(&of_plans.clone().encode()), Some(of_plans));
    }

    #[test]
    fn a_receipt_keeps_its_home_which_is_the_same_in_any_order_of_limits() {
        let [a, b] = [1, 2].map(CustomerId);
        for (mut customers, home) in [
            (vec![None, None], ReceiptCustomer::None),
            (vec![Some(a), Some(a)], ReceiptCustomer::Alone(a)),
            (vec![None, Some(b), Some(b)], ReceiptCustomer::Shared(b)),
            (vec![Some(b), Some(a), Some(a)], ReceiptCustomer::Shared(a)),
        ] {
            assert_eq!(ReceiptCustomer::of(customers.clone()), home);
            customers.reverse();
            assert_eq!(ReceiptCustomer::of(customers), home);
            let with_home = Receipt { home, ..receipt(1) };
            assert_eq!(Receipt::decode(&with_home.clone().encode()), Some(with_home));
        }
    }

    #[test]
    fn a_damaged_or_joined_receipt_is_refused() {
        let [own, other] = [1, 2].map(|n| URL_SAFE_NO_PAD.decode(receipt(n).encode()).unwrap());
        let decode = |bytes: &[u8]| Receipt::decode(&URL_SAFE_NO_PAD.encode(bytes));
        assert_eq!(decode(&own), Some(receipt(1)));
        for at in 0..own.len() {
            let joined = [&own[..at], &other[at..]].concat();
            assert!(joined == own || joined == other || decode(&joined).is_none(), "joined at {at}");
            for bit in 0..8 {
                let mut flipped = own.clone();
                flipped[at] ^= 1 << bit;
                assert_eq!(decode(&flipped), None, "bit {bit} of byte {at}");
            }
        }
        let without_checksum = postcard::to_stdvec(&(VERSION, receipt(1))).unwrap();
        assert_eq!(decode(&without_checksum), Some(receipt(1)));
    }
}
