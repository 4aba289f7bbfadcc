//! Plans, customers and their usage, with real daemons.

mod api;
mod books;
mod caps;
mod corrections;
mod credit;
mod erasure;
pub mod estimates;
mod excess;
mod expiry;
pub mod explanations;
pub mod fixture;
mod guide;
mod import;
mod meters;
mod money;
pub mod overrides;
mod plans;
mod pruning;
pub mod reading;
mod repayments;
mod scheduled;
mod subscriptions;
pub mod support;
pub mod units;
mod usage;
