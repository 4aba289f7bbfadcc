//! Charges usage to the quota window in which it happened. That may be an earlier window, if a request is
//! settled late or usage is reported late.

use super::sources;
use crate::charge::{ChargeKind, LineCharge};
use crate::policy::active::ActivePolicies;
use crate::state::Core;
use crate::state::counter::Counter;
use crate::state::deferred_cost::LimitRefill;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::usage::{PaidQuotaWindow, UsageLabel, UsagePeriod};

/// The window of a `charge`'s limit at the cluster time `at`, and its bucket.
pub fn window_at(active: &ActivePolicies, charge: &LineCharge<'_>, at: Micros) -> Option<(Window, BucketId)> {
    let window = active.window_at(&charge.policy, charge.name, at)?;
    Some((window, charge.policy.policy.window_bucket(charge.name, window.start)?))
}

/// Moves a `charge` to a window that has ended before cluster time `now`. The charge then changes only that
/// window's usage count, and no bucket.
pub fn move_to(charge: &mut LineCharge<'_>, (window, bucket): (Window, BucketId), now: Micros) {
    charge.kind = ChargeKind::Unlimited;
    charge.counter = charge.counter.take().map(|running| {
        let moved = |label: UsageLabel| UsageLabel {
            period: UsagePeriod { window, ..label.period },
            bucket,
            ..label
        };
        let label = UsageLabel::decode(&running.label).map(|label| moved(label).encode()).unwrap_or_default();
        Box::new(Counter { label: label.into(), ..*Counter::new(bucket, window, now) })
    });
}

/// Backdates the `charges` of a usage report by `age`. A limit that refills is charged only the part that it
/// would not have refilled since. If the usage of the past window may be final already, the charge goes to
/// the current window.
#[cold]
pub fn backdate(core: &Core, active: &ActivePolicies, charges: &mut [LineCharge<'_>], age: Micros) {
    let now = core.time().now().unwrap_or_default();
    for charge in charges {
        match charge.counted_window() {
            Some(running) if now - age < running.start => {
                let is_open = |(window, _): &(Window, _)| now < window.end + core.receipt_limits().lifetime;
                let ended = window_at(active, charge, now - age);
                let Some(ended) = ended.filter(|ended| charge.counter.is_none() || is_open(ended)) else {
                    continue;
                };
                let paid_for = sources::paid_for(charge).map(|mut quota| {
                    quota.payer.bucket = ended.1;
                    let size = quota.size - charge.scale().count(charge.policy.topped_up);
                    Box::new(PaidQuotaWindow { window: ended.0, size, ..quota })
                });
                charge.portion.iter_mut().for_each(|portion| portion.ended.clone_from(&paid_for));
                move_to(charge, ended, now);
            }
            None if charge.is_limited() && !charge.is_permits() && charge.cost().is_positive() => {
                charge.matched.cost =
                    LimitRefill::of(&charge.policy, Micros::ZERO).leaves(charge.cost(), age);
            }
            _ => {}
        }
    }
}
