//! Checks of regions that join and leave.
//!
//! - M1: a region uses no reserve once the pool has removed it.
//! - M2: a region that joins uses no policy version from before it joined.
//!
//! In both cases the reserve belongs to other regions. S2 would notice only while all their buckets are full.

use crate::policies::base::Target;
use crate::region::Region;
use quorate_pool::{MemberPhase, Pool};
use std::sync::atomic::Ordering;

/// Checks a region's running daemon against the committed `pool`.
pub fn check_member(pool: &Pool, region: &Region, targets: &[Target]) -> Option<String> {
    let (name, version) = (&region.name, region.version()?);
    if pool.member(pool.region(name)?)?.phase == MemberPhase::Removed {
        let mut reserves = targets.iter().filter_map(|target| region.reserve(&target.policy));
        let (shape, _) = reserves.find(|(shape, _)| shape.cap.is_positive())?;
        return Some(format!("M1: {name} is removed, but uses the reserve {shape:?}"));
    }
    // Version 0 means that the daemon uses no policies yet.
    let joined_after = region.joined_after_version.load(Ordering::Relaxed);
    (1..=joined_after)
        .contains(&version)
        .then(|| format!("M2: {name} uses policy version {version}, but joined after version {joined_after}"))
}
