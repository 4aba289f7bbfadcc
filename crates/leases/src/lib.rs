//! The lease loop: turns a region's demand into leases from the pool.
//!
//! The *store* is the region's Redis or memory, and the *local pool* is its copy of the state that Raft
//! replicates. One task per region runs [`LeaseLoop`] (`run.rs`). It wakes when the limiter flags a bucket as
//! low, the local pool applies an entry, the store's session changes, or a timer fires. A lease takes three
//! steps:
//!
//! | step | file | job |
//! | --- | --- | --- |
//! | demand | `demand.rs` | samples the demand of due buckets, and lets each one's [`borrower`] make a plan |
//! | request | `request.rs` | makes the store stop using what the plans give up, then sends one proposal |
//! | install | `install.rs` | reads the lease from the local pool, stores it, and wakes waiting requests |
//!
//! Between request and install, every member applies the proposal to its [`quorate_pool`].
//!
//! The steps do the I/O. The decisions are in [`borrower`], which has no I/O and no clock. The tracked
//! buckets and their timers are in `borrowed.rs`, and what the store is told of each in `spec.rs`.
//!
//! # Other parts
//!
//! The store and Raft meet only in this loop, so it also keeps them consistent. Each part owns its state, and
//! reads the region's log, store and identity in [`quorate_region`]. The loop also drives [`quorate_usage`].
//!
//! | file | job |
//! | --- | --- |
//! | `session.rs` | joins under a new epoch when the store has a new session |
//! | `liveness.rs` | renews the one deadline of the region's leases |
//! | `sweep.rs` | finds idle leases that must shrink or go back |
//! | `expiries.rs` | reads how many permits of an idle lease have expired |
//! | `debts.rs` | tells the limiter what other regions owe |
//! | `memory.rs` | keeps tracked buckets and ledgers within their memory |
//! | `policies.rs` | activates and acknowledges policies |
//! | `absent.rs` | knows what absent buckets hold after a policy change |
//! | `slowed.rs` | keeps idle buckets in the store after their rate has fallen |
//! | `clock_reports.rs` | reports the wall clock and reads cluster time |
//! | `resets.rs` | applies an operator's resets and corrections |
//! | `give_back.rs` | gives back what data loss has taken from policies with `allow_and_count`, and what usage proves unspent |
//! | `leader.rs` | advances Raft time, raises the feature level and makes scheduled changes, on the leader |
//! | `handover.rs` | resumes the previous daemon's leases, and renews them for the next |
//! | `drain.rs` | returns the other leases at shutdown |

mod absent;
mod borrowed;
pub mod borrower;
mod clock_reports;
mod contact;
mod debts;
mod demand;
mod drain;
mod expiries;
mod give_back;
mod handover;
mod install;
#[cfg(test)]
mod late_request_tests;
mod leader;
mod liveness;
mod losses;
mod memory;
mod offer;
mod overuse;
mod pauses;
mod policies;
mod request;
mod resets;
mod run;
mod session;
mod slowed;
mod spec;
mod sweep;

pub use run::{LATE_LEASE_LOG_MESSAGE, LeaseLoop, LoopProgress};
