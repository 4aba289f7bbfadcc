//! What a denied caller is told of a limit whose policy has `explain`.

use super::per_limit::{LimitVerdict, Reason};
use crate::policy::Policy;
use std::sync::Arc;

/// Why one limit has denied a request. Amounts are whole tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    pub policy: Arc<str>,
    /// What the request needed of this limit.
    pub cost: u64,
    /// The limit's [`LimitVerdict::known_remaining`], plus the prepaid credit that the limit falls back on.
    pub remaining: Option<u64>,
    /// The explanation as a sentence for end users, with amounts in the policy's unit.
    pub detail: String,
}

impl Explanation {
    /// Explains a denial by `limit`. `None` unless the `policy` has `explain`, or if the denial is due to a
    /// fault, which end users are not told of. `credit` is what a quota's `then` could have added.
    #[must_use]
    pub fn of(policy: &Policy, limit: &LimitVerdict, cost: u64, credit: u64) -> Option<Self> {
        (policy.explains() && !limit.allowed).then_some(())?;
        let (name, remaining) =
            (&policy.name, limit.known_remaining().map(|left| left.saturating_add(credit)));
        let needs = || {
            let named = policy.cost.as_ref().filter(|_| policy.unit().is_none());
            let named = named.map(|cost| format!(" {cost}")).unwrap_or_default();
            format!("the request needs {}{named} of the limit `{name}`", policy.amount_text(cost))
        };
        let lacking = remaining.filter(|left| *left < cost).map(|left| policy.amount_text(left));
        let detail = match (limit.reason, lacking) {
            (Reason::OverLimit, Some(left)) if credit > 0 => {
                format!("{}, which has {left} left, counting credit", needs())
            }
            (Reason::OverLimit, Some(left)) => format!("{}, which has {left} left", needs()),
            (Reason::OverLimit, None) => format!("the limit `{name}` is used up"),
            (Reason::Yielded, Some(left)) => format!("{}, which is busy and can spare {left}", needs()),
            (Reason::Yielded, None) => format!("the limit `{name}` is busy"),
            (Reason::Paused, _) => format!("the limit `{name}` is paused for now"),
            _ => return None,
        };
        Some(Self { policy: Arc::clone(name), cost, remaining, detail })
    }
}
