//! Describes, for `quorate validate`, the policy settings that weaken a *bound*: the most that all regions
//! together admit.

use quorate_pool::Withholding;
use quorate_quota::amount::Tokens;
use quorate_quota::policy::{Charging, Mode, OnStoreFailure, Policy};
use std::fmt::Write as _;

/// The policy's `charge` setting, as spelled in JSON.
pub const fn charge_name(policy: &Policy) -> &'static str {
    match policy.charge {
        Charging::Fitting => "fitting",
        Charging::Always => "always",
    }
}

/// True if the policy's bound still holds while a region's Redis is down.
pub fn holds_without_store(policy: &Policy) -> bool {
    policy.on_store_failure == OnStoreFailure::Deny && !policy.shadow
}

/// Describes what weakens the bound of a token bucket or a fixed-window quota: see [`describe_failure`].
pub fn without_store(text: &mut String, policy: &Policy) -> std::fmt::Result {
    let local = "  while a region's Redis does not answer a bucket in memory, empty at first, takes over; what it admits is \
                 taken out of Redis' bucket afterwards (unless the daemon ends before)";
    describe_failure(text, policy, local)
}

/// Describes how a store outage, debt and shadow mode weaken the bound. `local` is the text for
/// `on_store_failure: local`.
pub fn describe_failure(text: &mut String, policy: &Policy, local: &str) -> std::fmt::Result {
    match policy.on_store_failure {
        OnStoreFailure::Deny => {}
        OnStoreFailure::Allow => writeln!(
            text,
            "  while a region's Redis does not answer its requests pass uncounted: the bound does not hold then"
        )?,
        OnStoreFailure::AllowAndCount => {
            writeln!(
                text,
                "  while a region's Redis does not answer its requests pass, and are charged afterwards: the bound does not hold then"
            )?;
            if Withholding::ends_by_itself(policy) && policy.permits().is_none() {
                let twice = tokens_spent_twice(policy);
                writeln!(
                    text,
                    "  after data loss it gives back what it withholds by itself: {twice} can pass twice"
                )?;
            }
        }
        OnStoreFailure::Local => {
            writeln!(text, "{local}\n  in a region with replicas, `local` means `deny`")?
        }
    }
    describe_charge_always(text, policy)?;
    if policy.shadow {
        writeln!(text, "  shadow: it is counted and reported, and nothing is denied")?;
    }
    Ok(())
}

/// Says in words which tokens may be spent twice, if the policy gives back the tokens that it counted as
/// spent after a data loss.
fn tokens_spent_twice(policy: &Policy) -> &'static str {
    if policy.slides_over().is_some() {
        "what was in use of that region's lease"
    } else if policy.mode == Mode::Split {
        "a tenth of that region's part with replicas, or all of it if the account is lost too,"
    } else if policy.keeps_usage.is_some() {
        "usage that was not reported yet"
    } else if policy.is_prepaid() {
        "what that region had spent since its last lease request"
    } else {
        "without `usage`, that region's reserve and what it had spent since its last lease request"
    }
}

/// Describes how `charge: always` weakens the bound.
fn describe_charge_always(text: &mut String, policy: &Policy) -> std::fmt::Result {
    if policy.charge == Charging::Always {
        writeln!(
            text,
            "  charge: always: every cost is counted, also what is more than what is left; the bucket then owes it (at most the whole limit once more), \
             and denies everything until that is paid. So the bound holds for what is asked for, and what is known afterwards adds at most what \
             was under way when the limit was reached"
        )?;
    }
    Ok(())
}

/// Describes how regions use the `overshoot` of an `approximate` policy.
pub(super) fn describe_overshoot(text: &mut String, overshoot: Tokens) -> std::fmt::Result {
    if overshoot.is_positive() {
        writeln!(
            text,
            "  a region admits its share of the overshoot ahead of a lease, and the pool repays it; that stops once the \
             limit is known to be spent"
        )?;
    }
    Ok(())
}
