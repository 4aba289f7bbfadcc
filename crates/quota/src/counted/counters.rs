//! Sliding windows estimated from two counters, as Cloudflare and Figma describe them.
//!
//! Windows are aligned to the store's clock. Let `c` be the current window's count, `p` the previous
//! window's, and `x` the elapsed fraction of the current window. The usage is `c + p (1 - x)`, rounded up.
//!
//! The estimate assumes that the previous window's admissions were spread evenly. For any traffic, a limit N
//! still has a token bucket's bound: at most `N + N T / span` in any time T. That is 2 N in one span.
//!
//! Proof: one window admits at most N, because `c <= N`. Take an interval that starts when the previous
//! window had counted `c0`, and ends at `x`. It admits `p - c0 + c` with `c <= N - p (1 - x)`, so at most
//! `N + p x`. It lasts at least `x` spans. Each further window adds N.

use crate::amount::Micros;

/// The fixed-point scale of weights. Its product with a limit, or with a span in time units, stays below
/// 2^53.
const WEIGHT_SCALE: i64 = 1 << 20;
/// The most time units into which the window's length is divided for weighting. Longer windows use longer
/// units.
const UNITS_MAX: i64 = 1 << 32;

/// One bucket's admitted tokens in the current and the previous fixed window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// The store time at which the current window began.
    start: Micros,
    previous: i64,
    current: i64,
}

impl Counters {
    /// Advances to the window that contains `now`.
    pub(super) fn advance(&mut self, span: Micros, now: Micros) {
        let start = now - Micros(now.0.checked_rem_euclid(span.0).unwrap_or(0));
        if start <= self.start {
            return;
        }
        self.previous = if start == self.start + span { self.current } else { 0 };
        self.current = 0;
        self.start = start;
    }

    /// The weighted count of the previous window, rounded up.
    pub(super) fn carried(&self, span: Micros, now: Micros) -> i64 {
        let left = span - (now - self.start).or_zero();
        let (unit, units) = units(span);
        let weight = div_up(div_up(left.0, unit).saturating_mul(WEIGHT_SCALE), units).min(WEIGHT_SCALE);
        div_up(self.previous.saturating_mul(weight), WEIGHT_SCALE)
    }

    pub(super) fn current(&self) -> i64 {
        self.current
    }

    pub(super) fn set_current(&mut self, current: i64) {
        self.current = current;
    }

    pub(super) fn forget_previous(&mut self) {
        self.previous = 0;
    }

    /// The time until usage falls to `target`, if the current window's count is `current`.
    pub(super) fn until_at_most(&self, target: i64, current: i64, span: Micros, now: Micros) -> Micros {
        let window_end = self.start + span;
        let at = if current <= target {
            window_end - time_left_for_weight(self.previous, target.saturating_sub(current), span)
        } else {
            window_end + span - time_left_for_weight(current, target, span)
        };
        (at - now).or_zero()
    }

    /// The time at which all usage has expired, or `None` if there is no usage.
    pub(super) fn expires_at(&self, span: Micros) -> Option<Micros> {
        match (self.current, self.previous) {
            (1.., _) => Some(self.start + span + span),
            (_, 1..) => Some(self.start + span),
            _ => None,
        }
    }
}

/// How long before the current window ends the previous window's count, `counted`, has decayed to `target`.
fn time_left_for_weight(counted: i64, target: i64, span: Micros) -> Micros {
    if counted <= target {
        return span;
    }
    let (unit, units) = units(span);
    let weight = target.saturating_mul(WEIGHT_SCALE).checked_div(counted).unwrap_or(0);
    let left = weight.saturating_mul(units).checked_div(WEIGHT_SCALE).unwrap_or(0);
    Micros(left.saturating_mul(unit)).min(span)
}

/// The time unit for weighing `span`, and the number of units in it. The number rounds down so that weights
/// round up.
fn units(span: Micros) -> (i64, i64) {
    let unit = div_up(span.0, UNITS_MAX).max(1);
    (unit, span.0.checked_div(unit).unwrap_or(1).max(1))
}

/// `x / den` for non-negative numbers, rounded up.
fn div_up(x: i64, den: i64) -> i64 {
    x.saturating_add(den.saturating_sub(1)).checked_div(den).unwrap_or(0)
}
