//! Compares a verdict with what a test step expects, and describes the difference.

use crate::cli::durations;
use quorate_config::policy_tests::Expected;
use quorate_quota::matching::PolicyReason;
use quorate_quota::policy::Policy;
use quorate_quota::verdict::{LimitVerdict, Reason, Verdict};
use std::collections::BTreeSet;
use std::sync::Arc;

type Names = BTreeSet<Arc<str>>;

/// Describes the first difference between a request's `verdict` and what the test `expected`. The text
/// continues a sentence such as "the request …". `is_last` is true for the step's last repetition of the
/// request.
pub(super) fn first_mismatch(
    policies: &[Policy],
    expected: &Expected,
    verdict: &Verdict,
    is_last: bool,
) -> Option<String> {
    let names = |is_one: fn(&LimitVerdict) -> bool| -> Names {
        verdict.limits.iter().filter(|limit| is_one(limit)).map(|limit| Arc::clone(&limit.policy)).collect()
    };
    let outcome = || match names(|limit| !limit.allowed) {
        _ if verdict.allowed => "was allowed".to_owned(),
        none if none.is_empty() => "was denied, since it matches no policy".to_owned(),
        denying => format!("was denied by {}", list(&denying)),
    };
    if !expected.by.is_empty() && (verdict.allowed || !expected.by.is_subset(&names(|limit| !limit.allowed)))
    {
        return Some(format!("{}, and should be denied by {}", outcome(), list(&expected.by)));
    }
    if expected.is_allowed == Some(!verdict.allowed) {
        return Some(format!(
            "{}, and should be {}",
            outcome(),
            if verdict.allowed { "denied" } else { "allowed" }
        ));
    }
    if let Some(wanted) = &expected.policies {
        // Ignore credit policies: they apply with their quota, but not to a customer without credit.
        let is_credit = |name: &Arc<str>| policies.iter().any(|quota| quota.then.as_ref() == Some(name));
        let applied = names(|_| true);
        if !applied.symmetric_difference(wanted).all(is_credit) {
            return Some(format!("met {}, and should meet {}", list(&applied), list(wanted)));
        }
    }
    if let Some(wanted) = &expected.would_deny {
        let shadows = names(|limit| limit.reason == Reason::Shadow);
        if shadows != *wanted {
            return Some(format!("would be denied by {}, and not by {}", list(&shadows), list(wanted)));
        }
    }
    expected.remaining.iter().filter(|_| is_last).find_map(|(policy, wanted)| {
        let limits = verdict.limits.iter().filter(|limit| limit.policy == *policy && !limit.unlimited);
        match limits.map(|limit| limit.remaining).min() {
            None => Some(format!("met no limit of `{policy}`, which should have {wanted} left")),
            Some(left) => {
                (left != *wanted).then(|| format!("leaves {left} of `{policy}`, and should leave {wanted}"))
            }
        }
    })
}

fn list(names: &Names) -> String {
    let quoted = Vec::from_iter(names.iter().map(|name| format!("`{name}`")));
    if quoted.is_empty() { "no policy".into() } else { quoted.join(", ") }
}

/// A line for each policy: why it applied or did not, and what its limit said.
pub(super) fn lines(reasons: &[PolicyReason], verdict: &Verdict) -> Vec<String> {
    if reasons.is_empty() {
        return vec!["no policy has the request's domain".into()];
    }
    let line = |PolicyReason { policy, text, .. }: &PolicyReason| {
        let limits = verdict.limits.iter().filter(|limit| limit.policy == *policy && !limit.unlimited);
        format!("{policy} {text}{}", String::from_iter(limits.map(state)))
    };
    reasons.iter().map(line).collect()
}

fn state(limit: &LimitVerdict) -> String {
    let said = match (limit.reason, limit.retry_after) {
        (Reason::Ok, _) => String::new(),
        (Reason::Shadow, _) => ", would deny".into(),
        (Reason::Suspended, _) => ", denies a suspended customer".into(),
        (_, Some(time)) => format!(", denies for {}", durations::duration(time.ceil_millis().unsigned_abs())),
        (_, None) => ", denies this cost for good".into(),
    };
    format!(": {} of {} left{said}", limit.remaining, limit.burst)
}
