//! Answers a lease request against one ledger. Each kind of limit has its module.

pub mod allotments;
pub(super) mod offer;
pub(super) mod permits;
pub(super) mod rate;
pub(super) mod refunds;
pub(super) mod slots;
pub(super) mod turns;
