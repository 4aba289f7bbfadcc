//! Checks of regions that have several daemons.
//!
//! - T1: no daemon can spend under an older policy version than its region has acknowledged.
//! - T2: a region's reserves are in use on at most one server.
//!
//! In both cases the pool does not count that reserve. S2 would notice only while all other buckets are full.

use crate::region::Region;
use quorate_pool::{MemberPhase, Pool};

/// Checks a region's running daemons against the committed `pool`.
pub fn check_edition(pool: &Pool, region: &Region) -> Option<String> {
    for view in pool.policies() {
        let servers = region.usable_reserves(&view.policy.name);
        if servers.iter().filter(|reserves| reserves[0].server.has_started()).count() > 1 {
            return Some(format!("T2: {} has its reserves on two servers", region.name));
        }
    }
    let member =
        pool.member(pool.region(&region.name)?).filter(|member| member.phase == MemberPhase::Active)?;
    let version = region.oldest_usable_version().filter(|version| *version < pool.version())?;
    pool.unacked(version + 1).all(|late| late != member.id).then(|| {
        format!(
            "T1: {} can spend under policy version {version}, but has acknowledged a later one",
            region.name
        )
    })
}
