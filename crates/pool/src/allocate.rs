//! Decides how much of a bucket's pool a region gets when it requests a lease. Each kind of limit has its own
//! module. They all work on the bucket's *ledger*, the record of which region holds how much.

pub mod allotments;
pub(super) mod offer;
pub(super) mod permits;
pub(super) mod rate;
pub(super) mod refunds;
pub(super) mod slots;
pub(super) mod turns;
