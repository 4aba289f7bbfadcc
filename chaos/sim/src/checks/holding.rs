//! The view of a region that the checkers compare with the pool.

use quorate_quota::amount::{Rate, Tokens};
use quorate_quota::policy::RegionName;

/// One region's state of a bucket at one instant.
#[derive(Clone, Debug)]
pub struct Holding {
    pub region: RegionName,
    pub spendable: Tokens,
    /// Tokens granted to the region that its store may still install.
    pub in_transit: Tokens,
    /// The rate and burst of the installed lease.
    pub lease: (Rate, Tokens),
    /// All tokens that resets have refunded to the bucket during the run.
    pub refunded: Tokens,
}
