//! A customer's *terms*, which an operator sets: plan, billing date, suspension and own limits. Also checks
//! them against the policies.

use crate::amount::Micros;
use crate::calendar::WALL_MAX;
use crate::limit::{Amount, Limit, Period};
use crate::policy::{Mode, Policy};
use crate::zone::Zone;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The longest name of a customer, in bytes.
pub const NAME_BYTES_MAX: usize = 256;

/// What an operator has set for one customer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomerTerms {
    pub plan: Option<Arc<str>>,
    /// The customer's billing date, as a Unix time. Its calendar windows begin on this time's day and at its
    /// hour.
    pub anchor: Option<Micros>,
    pub is_suspended: bool,
    /// The customer's own limits, sorted by policy name.
    pub limits: Box<[(Arc<str>, Amount)]>,
}

/// Why a customer cannot have these terms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TermsError {
    /// The name is empty or too long, has a control character, or cannot be part of a URL.
    Name,
    UnknownPlan,
    /// The anchor is before 1970 or after 9999.
    Anchor,
    /// No policy of this name has a `customer_key`.
    UnknownPolicy(Arc<str>),
    /// The amount for this policy is too large, or of another kind than its limit.
    Unfit(Arc<str>),
}

/// The plans and limits that the policies in force offer to customers.
#[derive(Clone, Debug, Default)]
pub struct Catalogue {
    pub plans: BTreeSet<Arc<str>>,
    /// The limits of the policies with a `customer_key`.
    pub limits: BTreeMap<Arc<str>, (Limit, Mode)>,
    /// The time zone of the quotas whose windows begin at a customer's billing date, if they all have the
    /// same zone. Otherwise UTC.
    pub zone: Zone,
}

impl Catalogue {
    #[must_use]
    pub fn of<'a>(policies: impl IntoIterator<Item = &'a Policy>) -> Self {
        let (mut all, mut zones) = (Self::default(), Vec::new());
        for policy in policies.into_iter().filter(|policy| policy.plans.is_some() && policy.meter.is_none()) {
            all.limits.insert(Arc::clone(&policy.name), (policy.limit.clone(), policy.mode));
            all.plans.extend(policy.plans.iter().flat_map(|plans| plans.amounts.keys()).cloned());
            zones.extend(policy.period().is_some_and(Period::follows_anchors).then(|| policy.zone()));
        }
        zones.dedup();
        if let [Some(zone)] = zones[..] {
            all.zone = zone.clone();
        }
        all
    }

    /// Resolves a plan name from an operator, ignoring case if that is unambiguous. `free` means no plan
    /// (`None`), unless a plan has that name.
    #[must_use]
    pub fn plan_named(&self, name: &str) -> Option<Arc<str>> {
        let mut alike = self.plans.iter().filter(|plan| plan.eq_ignore_ascii_case(name));
        match self.plans.get(name).map_or_else(|| (alike.next(), alike.next()), |exact| (Some(exact), None)) {
            (Some(plan), None) => Some(Arc::clone(plan)),
            (None, _) if name.eq_ignore_ascii_case("free") => None,
            _ => Some(name.into()),
        }
    }

    /// Checks a customer's name and new `terms`. An own limit that it already had `before` is not checked, so
    /// it may outlive its policy.
    ///
    /// # Errors
    /// The first problem found.
    pub fn check(
        &self,
        name: &str,
        terms: &CustomerTerms,
        before: Option<&CustomerTerms>,
    ) -> Result<(), TermsError> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len())
            || name.contains(char::is_control)
            || [".", ".."].contains(&name)
        {
            return Err(TermsError::Name);
        }
        if terms.plan.as_ref().is_some_and(|plan| !self.plans.contains(plan)) {
            return Err(TermsError::UnknownPlan);
        }
        if terms.anchor.is_some_and(|anchor| !(Micros::ZERO..=WALL_MAX).contains(&anchor)) {
            return Err(TermsError::Anchor);
        }
        let mut new = terms.limits.iter().filter(|own| before.is_none_or(|had| !had.limits.contains(own)));
        new.try_for_each(|(policy, amount)| match self.limits.get(policy) {
            None => Err(TermsError::UnknownPolicy(Arc::clone(policy))),
            Some((limit, mode)) => {
                limit.resized(*amount, *mode).map(drop).ok_or_else(|| TermsError::Unfit(Arc::clone(policy)))
            }
        })
    }
}
