//! Divides a limit whose size can differ between buckets, as with customers' plans.
//!
//! A *layout* is the rule for dividing a limit of any size: the mode, the reserve and the regions' weights.
//! The *holders* of a bucket are the regions and the pool.
//!
//! Under one layout no holder's part shrinks when the limit grows. So even if holders disagree on a bucket's
//! size, together they stay within the largest size. A change of size therefore needs no acknowledgement.
//! While old and new layouts both apply to a bucket, each holder gets the smallest of its parts under them. A
//! quota's window has only one layout: see [`Schedule`](super::Schedule).

use super::division::shares_of;
use super::{Division, Fraction, Mode, Reserve, SHORT_WINDOW_MAX, Share};
use crate::amount::{Micros, Rate, Scale, Tokens};
use crate::limit::{Algorithm, Limit, Period, Quota, TokenBucket};
use quorate_bugs::{Bug, planted};
use serde::{Deserialize, Serialize};

/// The most former layouts that are remembered. With more, no holder gets any tokens until the change has
/// settled, or the window ends.
const FORMER_MAX: usize = 64;

/// How a policy divides a limit of any size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub mode: Mode,
    pub reserve: Reserve,
    /// The weight of each Raft member, by index. It is 0 for members that serve no callers.
    pub weights: Vec<u32>,
}

/// A policy's current layout (its rule for dividing a limit among regions), and the former layouts that still
/// cap its buckets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layouts {
    current: Layout,
    former: Vec<FormerLayout>,
}

/// An earlier layout that still caps some buckets. Both times are `Micros::MAX` until all regions have
/// stopped using it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FormerLayout {
    layout: Layout,
    /// The layout applies to the windows that start before this cluster time.
    windows_before: Option<Micros>,
    /// The layout applies to the buckets without a window until the pool reaches this Raft time.
    until: Option<Micros>,
}

/// What the regions and the pool may use of one bucket, and why that may be less than its limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holdings {
    /// The limit's division, with the shares that the regions may use now.
    pub division: Division,
    pub pool: (Rate, Tokens),
    /// Why the regions and the pool together have less than the limit. `None` if they have all of it.
    pub lack: Option<ShortfallCause>,
    /// Whether any layout that applies to the bucket has a pool.
    pub has_had_pool: bool,
}

/// Why the regions and the pool together may have less of a bucket than its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShortfallCause {
    /// The region has not heard whether this quota window uses the old or the new division among regions.
    Undecided,
    /// A share of the limit has moved to another region or the pool, and its former holder may have spent it.
    Moved,
    /// The cluster was restored during this quota window, so the window's spending is unknown.
    Restored,
}

impl Holdings {
    #[must_use]
    pub fn share(&self, member: usize) -> Share {
        self.division.share(member)
    }

    /// Caps each region's share at its share in another `division`, and the pool at `pool`. Records `lack` as
    /// the cause, unless there is one already.
    pub(super) fn cap_by(&mut self, division: &Division, pool: (Rate, Tokens), lack: ShortfallCause) {
        for (region, share) in self.division.shares.iter_mut().enumerate() {
            *share = share.capped_by(&division.share(region));
        }
        self.pool = (self.pool.0.min(pool.0), self.pool.1.min(pool.1));
        self.lack.get_or_insert(lack);
        self.has_had_pool |= division.pooled;
    }
}

impl Layout {
    /// Divides `limit` among the regions. `None` if it limits nothing.
    #[must_use]
    pub fn divide(&self, limit: &Limit, scale: Scale) -> Option<Division> {
        let mut division = limit.divide(self.mode, self.reserve, &self.weights, scale)?;
        let is_brief = match limit {
            Limit::TokenBucket(bucket) => {
                division = self.divide_rate(bucket, &division)?;
                true
            }
            // A sliding limit gets no minimum reserve, since no other region can use it: with three regions,
            // a limit of 10 logins would allow only 8 in one.
            Limit::Quota(quota) => {
                quota.algorithm == Algorithm::FixedWindow && quota.per.shortest() <= SHORT_WINDOW_MAX
            }
            _ => false,
        };
        if is_brief && division.pooled && self.reserve == Reserve::default() {
            division.apply_min_quota_reserves(&self.weights, scale);
        }
        Some(division)
    }

    /// Divides a token bucket. Unlike the `usual` division, this has bursts of whole tokens, and rates that
    /// do not depend on the burst.
    fn divide_rate(&self, bucket: &TokenBucket, usual: &Division) -> Option<Division> {
        let burst = Limit::Quota(Quota {
            quota: bucket.burst,
            per: Period::Never,
            algorithm: Algorithm::FixedWindow,
        });
        let mut shares = burst.divide(self.mode, self.reserve, &self.weights, Scale::Micro)?.shares;
        let reserved = if usual.pooled { self.reserve.rate } else { Fraction::ALL };
        for (share, rate) in shares.iter_mut().zip(shares_of(reserved.of_rate(usual.rate).0, &self.weights)) {
            share.rate = Rate(rate);
        }
        // Rate that is lost in rounding the reserves down is not added to the pool.
        let rate = usual.rate - reserved.of_rate(usual.rate) + shares.iter().map(|share| share.rate).sum();
        Some(Division { rate, shares, ..*usual })
    }

    /// Whether this layout differs from the layout `before` only by more overshoot.
    fn widens(&self, before: &Self) -> bool {
        let (Mode::Approximate { .. }, Mode::Approximate { .. } | Mode::Strict) = (self.mode, before.mode)
        else {
            return false;
        };
        let is_larger = before.mode.overshoot() <= self.mode.overshoot()
            && before.mode.overdraft_min(Scale::Micro) <= self.mode.overdraft_min(Scale::Micro);
        is_larger && before.divides_like(&Self { mode: before.mode, ..self.clone() })
    }

    /// Whether both layouts divide every limit alike. Trailing zero weights, as of witnesses, are ignored,
    /// and so are all weights if the pool has the whole limit.
    fn divides_like(&self, other: &Self) -> bool {
        if [self, other].iter().all(|layout| (layout.mode, layout.reserve) == (Mode::Strict, Reserve::NONE)) {
            return true;
        }
        let serving = |layout: &Self| layout.weights.iter().rposition(|weight| *weight > 0);
        (self.mode, self.reserve, serving(self)) == (other.mode, other.reserve, serving(other))
            && self.weights.iter().zip(&other.weights).all(|(own, other)| own == other)
    }
}

impl FormerLayout {
    fn new(layout: Layout) -> Self {
        Self { layout, windows_before: Some(Micros::MAX), until: Some(Micros::MAX) }
    }

    /// Whether this layout still caps the window that begins at `start`, or for `None` the buckets without a
    /// window.
    fn concerns(&self, start: Option<Micros>) -> bool {
        start.map_or(self.until.is_some(), |start| self.windows_before.is_some_and(|before| start < before))
    }
}

impl Layouts {
    #[must_use]
    pub fn new(current: Layout) -> Self {
        Self { current, former: Vec::new() }
    }

    #[must_use]
    pub fn without_former(&self) -> Self {
        Self::new(self.current.clone())
    }

    pub fn change_to(&mut self, next: Layout) {
        let before = std::mem::replace(&mut self.current, next);
        if !before.divides_like(&self.current) {
            self.former.retain(|former| former.layout != before);
            self.former.push(FormerLayout::new(before));
        }
        if self.former.len() > FORMER_MAX {
            self.exhaust();
        }
    }

    /// Like [`Self::change_to`], but a change that only raises the overshoot takes effect at once, since it
    /// takes nothing from any region or the pool.
    pub fn widen_or_change_to(&mut self, next: Layout) {
        if next.widens(&self.current) {
            self.current = next;
        } else {
            self.change_to(next);
        }
    }

    /// Gives the regions and the pool zero tokens until the policy change has settled, and in all windows
    /// that begin before then.
    pub fn exhaust(&mut self) {
        self.former = vec![FormerLayout::new(Layout {
            mode: Mode::Split,
            reserve: Reserve::default(),
            weights: Vec::new(),
        })];
    }

    /// Notes that no region has used a former layout in windows that start at `before` or later.
    pub fn settle_windows(&mut self, before: Micros) {
        let open = self.former.iter_mut().filter(|former| former.windows_before == Some(Micros::MAX));
        open.for_each(|former| former.windows_before = Some(before));
    }

    /// Notes that all regions have stopped using the former layouts. Tokens admitted under those layouts
    /// still count for `span` after the Raft time `now`.
    pub fn settle(&mut self, now: Micros, span: Micros) {
        for former in &mut self.former {
            former.until = former.until.map(|until| until.min(now + span)).filter(|until| now < *until);
        }
        self.former.retain(|former| former.until.or(former.windows_before).is_some());
    }

    /// The Raft time until which former layouts cap the buckets that have no quota window.
    #[must_use]
    pub fn capped_until(&self) -> Option<Micros> {
        self.former.iter().filter_map(|former| former.until).max()
    }

    /// Forgets the layouts of the windows before `start`.
    pub fn forget_before(&mut self, start: Micros) {
        for former in &mut self.former {
            former.windows_before = former.windows_before.filter(|before| start < *before);
        }
        self.former.retain(|former| former.until.or(former.windows_before).is_some());
    }

    /// Whether a former layout caps the window that begins at `start`, or for `None` the buckets without a
    /// window.
    #[must_use]
    pub fn is_capped(&self, start: Option<Micros>) -> bool {
        self.former.iter().any(|former| former.concerns(start))
    }

    /// The cluster time before which a window must start to be capped by a former layout. `None` if no window
    /// is capped.
    #[must_use]
    pub fn capped_before(&self) -> Option<Micros> {
        self.former.iter().filter_map(|former| former.windows_before).max()
    }

    /// Whether a former layout still caps buckets until time passes or the regions acknowledge the change.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.is_capped(None) || self.is_capped(Some(Micros::MAX - Micros(1)))
    }

    /// How the `limit` is divided under the current layout alone, once no former layout caps it.
    #[must_use]
    pub fn settled(&self, limit: &Limit, scale: Scale) -> Option<Division> {
        self.current.divide(limit, scale)
    }

    /// Divides the `limit` of a bucket, whose window begins at `start` if it has one.
    #[must_use]
    pub fn holdings(&self, limit: &Limit, scale: Scale, start: Option<Micros>) -> Option<Holdings> {
        let division = self.settled(limit, scale)?;
        let (pool, has_had_pool) = (division.pool(), division.pooled);
        let mut least = Holdings { division, pool, lack: None, has_had_pool };
        for former in
            self.former.iter().filter(|former| former.concerns(start) && !planted(Bug::LayoutAtOnce))
        {
            let former = former.layout.divide(limit, scale)?;
            least.cap_by(&former, former.pool(), ShortfallCause::Moved);
        }
        Some(least)
    }
}

#[cfg(test)]
mod tests;
