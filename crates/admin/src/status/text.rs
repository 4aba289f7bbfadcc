//! Names and descriptions in admin responses.

use quorate_pool::MemberPhase;
use quorate_quota::amount::Tokens;
use quorate_quota::counted::CountKind;
use quorate_quota::guarantee::counted::CountedGuarantee;
use quorate_quota::limit::{Limit, Period, Quota};
use quorate_quota::policy::{Mode, OnPartition, OnStoreFailure, Policy};

/// The policy's guarantee as text: the most that all regions together admit in any span of T seconds.
pub fn guarantee_text(policy: &Policy) -> String {
    let policy = &policy.as_written();
    let has_floor = policy.mode == Mode::APPROXIMATE && policy.permits().is_none();
    let more = match (has_floor, policy.on_partition == Some(OnPartition::Local)) {
        (true, true) => " (plus a token for each region, and the limit for each cut-off region)",
        (true, false) => " (plus a token for each region)",
        (false, true) => " (plus the limit for each cut-off region)",
        (false, false) => "",
    };
    bound_text(policy) + more
}

fn bound_text(policy: &Policy) -> String {
    if let Some(CountedGuarantee { kind, limit, span, .. }) = CountedGuarantee::of(policy, &[]) {
        let (limit, seconds) = (policy.amount_text(limit), span.ceil_seconds());
        return match kind {
            CountKind::Counters => format!("{limit} + {limit} T / {seconds} s"),
            CountKind::Log => format!("{limit} in any {seconds} s"),
            CountKind::Permits => format!("{limit} at a time"),
        };
    }
    let overshoot = |whole: Tokens| match policy.mode {
        Mode::Approximate { .. } => {
            format!(" + {}", policy.amount_text(policy.scale.count(policy.mode.overshoot().of_tokens(whole))))
        }
        Mode::Strict | Mode::Split => String::new(),
    };
    match policy.limit {
        Limit::TokenBucket(limit) => {
            let overshoot = overshoot(limit.burst());
            format!(
                "{}{overshoot} + {} T / {} s",
                policy.amount_text(limit.burst),
                policy.amount_text(limit.amount),
                limit.per.seconds()
            )
        }
        Limit::Quota(Quota { per: Period::Never, .. }) => "what is prepaid".into(),
        Limit::Quota(quota) if policy.slides_over().is_some() => {
            format!(
                "{}{} in any {} s",
                policy.amount_text(quota.quota),
                overshoot(quota.tokens_in(policy.scale)),
                quota.per.seconds()
            )
        }
        Limit::Quota(quota) => {
            format!(
                "{}{} per {}",
                policy.amount_text(quota.quota),
                overshoot(quota.tokens_in(policy.scale)),
                quota.per
            )
        }
        Limit::Concurrent(_) | Limit::Unlimited | Limit::Exempt => "no bound".into(),
    }
}

/// The spelling of an `on_store_failure` value in a policy file.
pub fn on_store_failure(failure: OnStoreFailure) -> &'static str {
    match failure {
        OnStoreFailure::Allow => "allow",
        OnStoreFailure::AllowAndCount => "allow_and_count",
        OnStoreFailure::Deny => "deny",
        OnStoreFailure::Local => "local",
    }
}

/// The admin API's word for a region's phase of membership.
pub fn standing(standing: MemberPhase) -> &'static str {
    match standing {
        MemberPhase::Active => "in",
        MemberPhase::Leaving { .. } => "leaving",
        MemberPhase::Removed => "out",
    }
}
