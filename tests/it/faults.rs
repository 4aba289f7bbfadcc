//! Bugs known from other rate limiters, each tested against one region.

mod fixture;
mod limits;
mod matching;
mod policy_changes;
mod raises;
mod redaction;
mod shadows;
mod store;
mod zero_limits;
