//! The account of one quota bucket, which limits what a loss of the store's data can cost.
//!
//! The region releases (*opens*) its share of a quota to the store in small steps, and the account records on
//! disk how much is open. A *dataset* is the store's data since it was last empty. The *member* is the
//! region's main daemon, which votes in Raft. A *replica* is a further daemon that uses the same Redis.

use crate::{ChargeWindow, TakeCharge, WindowLossEvents};
use quorate_quota::amount::{Micros, Scale, Tokens};
use quorate_quota::bucket::{AbsentBucket, BucketId, DatasetOrigin, WindowStart};
use quorate_quota::calendar::Window;
use quorate_quota::policy;
use serde::{Deserialize, Serialize};

/// How much of a quota the region opens to the store beyond current demand, in percent of its share.
pub(super) const OPEN_AHEAD_PERCENT: i64 = 1;
/// How long an account is kept after its quota window has ended.
pub(super) const RETENTION: Micros = Micros::seconds(600);

/// Identifies a dataset (the store's data since it was last empty), and says when it began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dataset {
    /// Changes whenever the store loses data.
    pub id: u64,
    /// When the dataset began, and whether its absent buckets count as full.
    pub origin: DatasetOrigin,
    /// How far the store's clock is ahead of the daemon's monotonic one.
    pub clock_offset: Micros,
}

impl Dataset {
    /// When this dataset began empty, on the daemon's clock. See
    /// [`Store::emptied_at`](crate::Store::emptied_at).
    #[must_use]
    pub fn emptied_at(&self) -> Option<Micros> {
        (!self.origin.full).then(|| self.origin.start - self.clock_offset)
    }

    /// Whether this dataset is old enough to have recorded all spending in the quota window of `initial`.
    pub(super) fn covers(&self, initial: AbsentBucket) -> bool {
        let Some(WindowStart::At(began)) = initial.window().map(|window| window.start) else { return false };
        self.origin.full || began + self.clock_offset > self.origin.start
    }
}

/// One bucket's account. The [parent module](super) explains `opened`, `lost` and `supplement`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Account {
    /// The tokens of the region's share that have ever been released to the store.
    pub(super) opened: Tokens,
    /// The value of `opened` when the store last lost its data. All of it counts as spent.
    pub(super) lost: Tokens,
    /// The tokens that an operator has added to the region's share.
    pub(super) supplement: Tokens,
    /// A lower bound on the tokens spent from this dataset, taken from the store's answers.
    pub(super) spent: Tokens,
    /// Whether `spent` is up to date with the store's answers for this dataset. Not saved to disk.
    pub(super) is_spent_current: bool,
    /// The part of the `lost` tokens that was probably not spent. Not saved to disk.
    pub(super) lost_unspent_tokens: Tokens,
    /// The total cost of requests in flight.
    pub(super) in_flight: Tokens,
    /// The dataset to which the tokens were opened. See [`Dataset::id`].
    pub(super) dataset_id: u64,
    /// The cluster time at which the account may be dropped, well after its window ends.
    pub(super) expires_at: Micros,
    /// Earlier records of this bucket may be missing, as after a journal file that lacks its end. So more
    /// tokens may have been opened.
    pub(super) is_unverified: bool,
    /// The window has outlasted its expected end, and the store was told to keep the bucket much longer.
    pub(super) is_overdue: bool,
}

impl Account {
    pub(super) fn new(charge: &TakeCharge, window: &ChargeWindow, dataset: &Dataset) -> Self {
        // The margin grows with the window because clocks drift. A window that outlived its account would
        // look unused.
        let expires_at = window.window.end + window.window.length().mul_div(1, 32) + RETENTION;
        let (dataset_id, is_overdue) = (dataset.id, is_overdue(charge));
        Self { dataset_id, expires_at, is_overdue, is_spent_current: true, ..Self::default() }
    }

    /// How many tokens of the region's `share` are open to the current dataset and probably unspent.
    pub(super) fn unspent(&self, share: Tokens) -> Tokens {
        let open = (self.opened - self.lost - self.spent).or_zero();
        match self.is_spent_current {
            true => open,
            false if self.opened < share + self.supplement => open.min(share.percent(OPEN_AHEAD_PERCENT)),
            false => Tokens::ZERO,
        }
    }
}

/// Whether cluster time has stalled for so long that the window's bucket may have expired in the store.
pub(super) fn is_overdue(charge: &TakeCharge) -> bool {
    charge.initial.window().is_some_and(|window| window.start == WindowStart::LongAgo)
}

/// The *advance*: the tokens of a region's `share` that replicas may spend before the bucket has an account.
/// It applies only in the dataset that already existed when the window began.
pub(super) fn advance(share: Tokens, window: &ChargeWindow) -> Tokens {
    policy::advance(share, window.window.length(), window.scale)
}

/// The tokens that a charge that did not fit would need on a retry.
///
/// An unconditional charge needs none, since the store has taken it anyway. A charge without a cost needs the
/// level that it `must_leave`, up to the tokens `left`.
pub(super) fn tokens_needed_for_retry(charge: &TakeCharge, left: Tokens) -> Tokens {
    let needed = charge.cost.max(charge.debt.must_leave.min(left)).or_zero();
    if charge.debt.debt_max.is_some() { Tokens::ZERO } else { needed }
}

/// A replica's request that the member release more of a quota bucket to the store.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct OpenRequest {
    pub bucket: BucketId,
    pub window: Window,
    /// See [`ChargeWindow::split_since_start`].
    pub split_since_start: bool,
    /// The region's share of the quota.
    pub share: Tokens,
    /// The tokens that the store has spent of the bucket, plus the cost of a waiting request.
    pub needed: Tokens,
    /// `scale` and `past` are serialized apart from the request, at the end of a replica's report.
    #[serde(skip)]
    pub scale: Scale,
    #[serde(skip)]
    pub past: WindowLossEvents,
}

impl OpenRequest {
    pub(super) fn new(charge: &TakeCharge, window: &ChargeWindow, needed: Tokens) -> Self {
        let ChargeWindow { window, split_since_start, scale, past, .. } = *window;
        Self {
            bucket: charge.bucket,
            window,
            split_since_start,
            share: charge.shape.cap,
            needed,
            scale,
            past,
        }
    }
}

/// The part of an account that the member writes to the store for its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenedAccount {
    pub(super) dataset_id: u64,
    pub(super) opened: Tokens,
    pub(super) lost: Tokens,
    #[serde(rename = "credit")]
    pub(super) supplement: Tokens,
    pub(super) is_overdue: bool,
    /// How long a replica may cache this account.
    pub lifetime: Micros,
}
