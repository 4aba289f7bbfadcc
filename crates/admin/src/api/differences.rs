//! Compares two lists of policies, and warns of effects that an operator may not expect.

use crate::status::layouts;
use crate::status::text::guarantee_text;
use quorate_config as config;
use quorate_pool::{LayoutChange, Withholding};
use quorate_quota::amount::{Scale, TOKENS_MAX};
use quorate_quota::limit::Limit;
use quorate_quota::policy::{KeyMatch, Policy};
use quorate_server::state::{LayoutChangeState, PolicyChangeState, WithheldState};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// A change that removes this many policies gets a warning, however many remain.
const LARGE_REMOVAL: usize = 10;
const WARNINGS_MAX: usize = 20;
/// The most plans that [`limit_text`] names.
const PLANS_NAMED_MAX: usize = 8;

/// The policies that differ, as pairs of the old and the new version. Removed policies come first, then the
/// others in their new order.
pub struct Differences<'a>(pub Vec<(Option<&'a Policy>, Option<&'a Policy>)>);

impl<'a> Differences<'a> {
    pub fn between(before: &'a [Arc<Policy>], after: &'a [Arc<Policy>]) -> Self {
        let mut unpaired: HashMap<&str, &Arc<Policy>> = before.iter().map(|p| (&*p.name, p)).collect();
        let differing = after.iter().filter_map(|new| match unpaired.remove(&*new.name) {
            Some(old) if old == new || old.as_written() == new.as_written() => None,
            old => Some((old.map(|old| &**old), Some(&**new))),
        });
        let differing: Vec<_> = differing.collect();
        let removed = before.iter().filter(|old| unpaired.contains_key(&*old.name));
        Self(removed.map(|old| (Some(&**old), None)).chain(differing).collect())
    }

    pub fn added(&self) -> impl Iterator<Item = &'a Policy> {
        self.0.iter().filter_map(|(old, new)| new.filter(|_| old.is_none()))
    }

    pub fn changed(&self) -> impl Iterator<Item = &'a Policy> {
        self.0.iter().filter_map(|(old, new)| old.and(*new))
    }

    pub fn removed(&self) -> impl Iterator<Item = &'a Policy> {
        self.0.iter().filter_map(|(old, new)| old.filter(|_| new.is_none()))
    }

    pub fn states(&self) -> Vec<PolicyChangeState> {
        let states = self.0.iter().map(|&(old, new)| PolicyChangeState {
            name: old.or(new).map(|policy| policy.name.to_string()).unwrap_or_default(),
            before: old.map(config::print::policy),
            after: new.map(config::print::policy),
            guaranteed_before: old.map(guarantee_text),
            guarantees_after: new.map(guarantee_text),
            limit_before: old.map(|old| limit_text(old, new)),
            limit_after: new.map(|new| limit_text(new, old)),
            impact: None,
        });
        states.collect()
    }

    /// A warning if the change removes many policies, or at least half of the `total` in force.
    pub fn large_removal(&self, total: usize) -> Option<String> {
        let removed = self.removed().count();
        let is_large = removed >= LARGE_REMOVAL || removed > 0 && removed * 2 >= total;
        is_large.then(|| format!("this removes {removed} of {total} policies"))
    }

    /// The withheld tokens in `all` that belong to added or changed policies, in the admin API's form.
    pub fn withheld(&self, all: Vec<Withholding>) -> Vec<WithheldState> {
        let names: HashSet<_> = self.added().chain(self.changed()).map(|policy| &policy.name).collect();
        let state = |withheld: Withholding| WithheldState {
            policy: withheld.policy.to_string(),
            tokens: withheld.scale.count(withheld.tokens),
            of: withheld.scale.count(withheld.whole),
            until_ms: u64::try_from(withheld.until.ceil_millis()).unwrap_or(0),
        };
        all.into_iter().filter(|withheld| names.contains(&withheld.policy)).map(state).collect()
    }

    /// The delayed changes of mode, reserve or weights in `all` that belong to added or changed policies.
    pub fn layout_changes(&self, all: Vec<LayoutChange>) -> Vec<LayoutChangeState> {
        let names: HashSet<_> = self.added().chain(self.changed()).map(|policy| &policy.name).collect();
        all.into_iter().filter(|change| names.contains(&change.policy)).map(layouts::describe).collect()
    }

    pub fn warnings(&self, withheld: &[WithheldState], layouts: &[LayoutChangeState]) -> Vec<String> {
        let removed = self.removed().filter(|policy| allowance(policy).is_some());
        let removed: HashMap<_, _> = removed.map(|old| ((&old.domain, &old.matches), old)).collect();
        let warnings = self.0.iter().filter_map(|&(old, new)| {
            // Skip customers' prepaid credit here, since the module `money` warns about it.
            let new = new.filter(|new| !new.is_prepaid() || new.plans.is_none())?;
            let name = &new.name;
            let effect = format!("counting starts anew, so every caller gets a second {}", allowance(new)?);
            let Some(old) = old else {
                let old = &removed.get(&(&new.domain, &new.matches))?.name;
                return Some(format!(
                    "`{old}` is renamed to `{name}`: {effect}; keep the name to keep the counts"
                ));
            };
            if old.limit == new.limit && old.slides_over() != new.slides_over() {
                return Some(format!("`{name}` counts in another way in `split` than with a pool: {effect}"));
            }
            if allowance(old).is_some() && !uses_same_buckets(old, new) {
                return Some(format!("`{name}` has other keys, windows or another kind of limit: {effect}"));
            }
            if old.period().is_some() && old.scale == Scale::Micro && new.needs_whole_scale() {
                return Some(format!(
                    "`{name}` needs other buckets, for overrides or a quota above {TOKENS_MAX}: {effect}"
                ));
            }
            let zone = new.zone_name().unwrap_or("UTC");
            (old.period().is_some() && old.zone() != new.zone()).then(|| {
                format!("`{name}` keeps its running window; the next one ends by the current rules of {zone}")
            })
        });
        let of_usage = self.0.iter().filter_map(|&(old, new)| usage_warning(old?, new?));
        // Skip billed policies here, since the module `money` warns about changes of their `cost`.
        let of_costs =
            self.0.iter().filter_map(|&(old, new)| cost_warning(old.filter(|old| !is_billed(old))?, new?));
        let warnings =
            layouts.iter().map(ToString::to_string).chain(warnings).chain(of_usage).chain(of_costs);
        let mut warnings: Vec<String> = withheld.iter().map(ToString::to_string).chain(warnings).collect();
        if warnings.len() > WARNINGS_MAX {
            let more = warnings.split_off(WARNINGS_MAX).len();
            warnings.push(format!("{more} more warnings are left out"));
        }
        warnings
    }
}

/// A policy's limit as text. It also names each plan that the `other` version of the policy lacks, or gives a
/// different amount.
fn limit_text(policy: &Policy, other: Option<&Policy>) -> String {
    let others = other.and_then(|other| other.plans.as_ref());
    let plans = policy.plans.iter().flat_map(|plans| &plans.amounts);
    let differing =
        plans.filter(|(plan, amount)| others.and_then(|of| of.amounts.get(*plan)) != Some(amount));
    let mut texts = differing.filter_map(|(plan, amount)| {
        Some(format!("; {plan}: {}", policy.text_of(&policy.limit.resized(*amount, policy.mode)?)))
    });
    let mut text = policy.limit_text();
    text.extend(policy.shadow.then_some(", in shadow"));
    text.extend(texts.by_ref().take(PLANS_NAMED_MAX));
    text.extend(texts.next().map(|_| "; and more plans"));
    text
}

/// Warns if a policy begins to count `usage`, because the counts of its current windows lack all earlier
/// charges. The module `money` warns about a policy that stops counting.
fn usage_warning(old: &Policy, new: &Policy) -> Option<String> {
    let begins = old.keeps_usage.is_none() && new.keeps_usage.is_some() && old.period().is_some();
    let effect =
        "begins to count usage: the rows of its running windows lack all earlier charges, and are marked";
    begins.then(|| format!("`{}` {effect}", new.name))
}

/// Whether customers may pay for the policy's limit or its usage.
pub(super) fn is_billed(policy: &Policy) -> bool {
    (policy.plans.is_some() || policy.keeps_usage.is_some()) && !policy.shadow
}

/// Warns if a policy's `cost` setting changes. A request with named `costs` pays nothing to a policy whose
/// cost name it lacks.
pub(super) fn cost_warning(old: &Policy, new: &Policy) -> Option<String> {
    let effect = match (&old.cost, &new.cost) {
        (Some(cost), None) => format!("no longer charges the cost `{cost}`, but the request's plain `cost`"),
        (was, Some(cost)) if *was != new.cost => {
            format!("now charges the cost `{cost}`: a request whose `costs` lack that name is free")
        }
        _ => return None,
    };
    Some(format!("`{}` {effect}", new.name))
}

/// The word for what a new bucket of the policy holds, for use in warnings. `None` if the policy has no
/// limit.
fn allowance(policy: &Policy) -> Option<&'static str> {
    match policy.limit {
        Limit::TokenBucket(_) => Some("burst"),
        Limit::Quota(_) => Some("quota"),
        Limit::Concurrent(_) => Some("set of permits"),
        Limit::Unlimited | Limit::Exempt => None,
    }
}

/// Whether two versions of a policy use the same buckets.
pub(super) fn uses_same_buckets(old: &Policy, new: &Policy) -> bool {
    let same_kind = match (&old.limit, &new.limit) {
        _ if old.slides_over().or(new.slides_over()).is_some() => old.slides_over() == new.slides_over(),
        (Limit::Quota(old), Limit::Quota(new)) => (old.per, old.algorithm) == (new.per, new.algorithm),
        _ => allowance(old) == allowance(new),
    };
    same_kind
        && old.customer_key() == new.customer_key()
        && old.matches.iter().map(bucket_id_parts).eq(new.matches.iter().map(bucket_id_parts))
}

/// The parts of a `match` entry that go into a bucket's id, apart from the request's value.
fn bucket_id_parts(key: &KeyMatch) -> (&str, Option<&str>, Option<quorate_quota::policy::Group>) {
    (&key.key, key.value.shared_as(), key.value.group())
}
