//! What a ledger implies for one bucket: its limits, its windows, and what each call has cost it.

use super::{Bucket, Call, Entry, Ledger, Purchase};
use crate::judge::history::Span;
use crate::judge::size_of;
use crate::observed::Outcome;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::{Customer, CustomerId, Customers, limit_of};
use quorate_quota::limit::Limit;
use quorate_quota::policy::{Charging, OnStoreFailure, Policy};
use quorate_quota::verdict::Reason;

/// A confirmed change has reached every connected daemon after this time.
const KNOWN_AFTER: Micros = Micros::seconds(3);
/// A call this close to a window's end, or to a date, may be on either side of it.
pub(super) const BOUNDARY: Micros = Micros::seconds(1);

/// An amount of which a caller knows only its bounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Between {
    pub least: i64,
    pub most: i64,
}

impl Between {
    #[must_use]
    pub fn exactly(amount: i64) -> Self {
        Self { least: amount, most: amount }
    }

    /// How far `amount` is above these bounds, or if negative, below them.
    #[must_use]
    pub fn difference(self, amount: i64) -> i64 {
        amount - amount.clamp(self.least, self.most.max(self.least))
    }
}

impl std::iter::Sum for Between {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |a, b| Self { least: a.least + b.least, most: a.most + b.most })
    }
}

/// What an answer says that this policy has paid.
pub(crate) fn paid_by(entries: &[Entry], policy: &Policy) -> i64 {
    entries.iter().filter(|entry| *entry.policy == *policy.name).filter_map(|entry| entry.paid).sum()
}

impl Ledger {
    /// What a call has cost under a policy and its credit, once it was settled.
    #[must_use]
    pub fn cost(&self, call: &Call, policy: &Policy) -> Between {
        let estimate = call.estimate.under(policy);
        // A store that has lost its data has forgotten the id too.
        let harmful = || self.faults.iter().filter(|fault| !fault.is_maintenance);
        let is_repeat_in_doubt = call.is_repeated && harmful().any(|fault| call.is_answered_in(fault));
        let keeps_ids = !self.faults.is_empty() && harmful().next().is_none();
        let doubts =
            if keeps_ids { call.doubts.min((call.outcome != Outcome::Allowed).into()) } else { call.doubts };
        let in_doubt = estimate * (doubts + i64::from(is_repeat_in_doubt));
        if call.outcome != Outcome::Allowed {
            let unconditional = if policy.charge == Charging::Always { estimate } else { 0 };
            return Between { least: 0, most: in_doubt + unconditional };
        }
        let actual = call.settlement.as_ref().map_or(estimate, |settled| settled.actual.under(policy));
        let is_sure = call.settlement.as_ref().is_none_or(|settled| settled.is_confirmed);
        let other = if is_sure { actual } else { estimate };
        let may_lapse = call.is_open && !call.settlement.as_ref().is_some_and(|settled| settled.is_confirmed);
        let forgets = matches!(policy.on_store_failure, OnStoreFailure::Allow | OnStoreFailure::Local);
        let is_uncounted = |entry: &Entry| {
            *entry.policy == *policy.name
                && (entry.reason == Reason::Shadow || forgets && entry.reason == Reason::StoreUnavailable)
        };
        let least = if may_lapse || call.entries.iter().any(is_uncounted) { 0 } else { actual.min(other) };
        Between { least, most: actual.max(other) + in_doubt }
    }

    /// The most that a call may be billed, apart from what is held. An open estimate is no bill.
    #[must_use]
    pub fn most_billed(&self, call: &Call, policy: &Policy) -> i64 {
        match call.is_open && call.doubts == 0 && !call.is_repeated {
            true => call.settlement.as_ref().map_or(0, |settled| settled.actual.under(policy)),
            false => self.cost(call, policy).most,
        }
    }

    /// What a bucket has paid by the answers, without its credit or its quota.
    #[must_use]
    pub fn paid(&self, bucket: &Bucket) -> Between {
        let policy = self.policy_of(bucket);
        let is_credit = self.policies.iter().any(|quota| quota.then.as_ref() == Some(&policy.name));
        let credit =
            self.credit_of(bucket).map(|credit| self.policy_of(credit)).or(is_credit.then_some(policy));
        let of_call = |call: &Call| {
            let cost = self.cost(call, policy);
            let Some(credit) = credit else { return cost };
            if cost.least != cost.most {
                return Between { least: 0, ..cost };
            }
            let settled = call.settlement.as_ref().map_or(0, |settled| paid_by(&settled.entries, credit));
            let by_credit = paid_by(&call.entries, credit) + settled;
            Between::exactly(if is_credit { by_credit } else { cost.most - by_credit })
        };
        self.calls_to(bucket).map(of_call).sum()
    }

    /// Each limit that a bucket has had, without top-ups, and when it may have been in force.
    #[must_use]
    pub fn limits(&self, bucket: &Bucket) -> Vec<(Span, Limit)> {
        let (policy, owner) = (self.policy_of(bucket), bucket.owner.map(|owner| &self.customers[owner]));
        let always = Span { from: Micros::ZERO, to: Micros::MAX };
        let mut limits = vec![(always, limit_of(owner.map(|owner| &owner.terms), policy))];
        for change in owner.iter().flat_map(|owner| &owner.changes) {
            let Purchase::Plan(terms) = &change.what else { continue };
            limits.last_mut().into_iter().for_each(|(span, _)| span.to = change.span.to + KNOWN_AFTER);
            limits.push((Span { from: change.span.from, ..always }, limit_of(Some(terms), policy)));
        }
        limits
    }

    /// The smallest and the largest size that a bucket may have had `during` this time, with its top-ups.
    #[must_use]
    pub fn size(&self, bucket: &Bucket, during: Span) -> Between {
        let limits = self.limits(bucket).into_iter();
        let limits = limits.filter(|(span, _)| span.from <= during.to && during.from <= span.to);
        let (sizes, added) =
            (Vec::from_iter(limits.map(|(_, limit)| size_of(&limit))), self.added(bucket, during));
        Between {
            least: sizes.iter().min().unwrap_or(&0) + added.least,
            most: sizes.iter().max().unwrap_or(&0) + added.most,
        }
    }

    /// The top-ups that a bucket has surely had all this time, and those that it may have had. A promotion
    /// counts whole, also after its date.
    #[must_use]
    pub fn added(&self, bucket: &Bucket, during: Span) -> Between {
        let changes = bucket.owner.iter().flat_map(|owner| &self.customers[*owner].changes);
        let amounts = changes.filter_map(|change| match change.what {
            Purchase::Credit { bucket: of, amount } | Purchase::Promotion { bucket: of, amount }
                if self.buckets[of].policy == bucket.policy =>
            {
                Some(Between {
                    least: if change.span.to + KNOWN_AFTER <= during.from { amount } else { 0 },
                    most: if change.span.from <= during.to { amount } else { 0 },
                })
            }
            _ => None,
        });
        amounts.sum()
    }

    /// When a charge at this time has surely ended with its fixed window. `None` for other limits.
    #[must_use]
    pub fn window_end(&self, bucket: &Bucket, at: Micros) -> Option<Micros> {
        let (mut customer_map, owner) =
            (Customers::default(), bucket.owner.map(|owner| &self.customers[owner]));
        let name = owner.map_or("", |owner| &owner.name);
        let terms = owner.map(|owner| owner.terms.clone());
        customer_map.put(Customer::unknown(name).changed(
            terms,
            std::iter::empty(),
            self.wall_start - BOUNDARY,
        ));
        let id = CustomerId::of(name).mark(BucketId([0; 16]));
        let window = customer_map.window_at(self.policy_of(bucket), id, self.wall_start + at + BOUNDARY)?;
        Some(window.end - self.wall_start + BOUNDARY)
    }

    /// The end of the first fixed window that a call may belong to.
    #[must_use]
    pub fn first_window_end(&self, bucket: &Bucket) -> Option<Micros> {
        Some(self.window_end(bucket, -BOUNDARY - BOUNDARY)? - BOUNDARY)
    }

    /// Whether the whole run lies in one of the bucket's fixed windows.
    #[must_use]
    pub fn has_one_window(&self, bucket: &Bucket) -> bool {
        self.policy_of(bucket).period().is_some()
            && self.first_window_end(bucket).is_some_and(|end| end > self.end + BOUNDARY)
    }
}
