//! What an application's bucket has served above its limit and its credit.

use crate::judge::history::Span;
use crate::ledger::{Bucket, Call, Ledger};
use crate::oracle::{Outcome, Renewal};
use crate::prices::{Allowance, Excess, Served};
use crate::windows::{Admitted, Step};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::limit::Limit;
use quorate_quota::policy::Policy;

/// The bucket has its largest limit, and all that was bought for it, for the whole run.
pub(super) fn excess(ledger: &Ledger, bucket: &Bucket) -> Option<Excess> {
    let size = |bucket| Tokens::whole(ledger.size(bucket, Span { from: Micros::ZERO, to: ledger.end }).most);
    let rates = ledger.limits(bucket).into_iter().filter_map(|(_, limit)| match limit {
        Limit::TokenBucket(bucket) => Some(bucket.rate()),
        _ => None,
    });
    let allowance = Allowance {
        steps: vec![Step { from: Micros::ZERO, rate: rates.max().unwrap_or_default(), cap: size(bucket) }],
        renewal: renewal(ledger, bucket),
        credit: ledger.credit_of(bucket).map(size).unwrap_or_default(),
    };
    let admitted = ledger.calls_to(bucket).filter(|call| call.outcome == Outcome::Allowed);
    allowance
        .excess(ledger.name_of(bucket), admitted.map(|call| served(call, ledger.policy_of(bucket))).collect())
}

fn renewal(ledger: &Ledger, bucket: &Bucket) -> Option<Renewal> {
    match ledger.policy_of(bucket).limit {
        Limit::Concurrent(permits) => Some(Renewal::Sliding { length: permits.ttl }),
        Limit::Quota(_) if ledger.has_one_window(bucket) => None,
        Limit::Quota(quota) => Some(match (ledger.first_window_end(bucket), quota.per.shortest()) {
            (Some(first), length) => Renewal::Fixed { first, length },
            (None, length) => Renewal::Sliding { length },
        }),
        _ => None,
    }
}

/// No limit holds back what a settlement adds to its estimate, so that does not count.
fn served(call: &Call, policy: &Policy) -> Served {
    let estimate = call.estimate.under(policy);
    let (cost, refunded) = match &call.settlement {
        Some(settled) => (settled.actual.under(policy).min(estimate), settled.span.to),
        // What a dead caller has left can be spent again.
        None => (if call.is_open { 0 } else { estimate }, Micros::MAX),
    };
    Served {
        request: Admitted { sent: call.span.from, answered: call.span.to, cost: Tokens::whole(cost) },
        released: policy.permits().map(|_| call.finished),
        refund: (Tokens::whole(estimate - cost), refunded),
    }
}
