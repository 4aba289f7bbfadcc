//! The lease loop: turns a region's demand into leases from the pool.
//!
//! One task per region runs [`LeaseLoop`] (`run.rs`). It wakes when the limiter flags a bucket, the local
//! pool applies an entry, the store's session changes, or a timer fires. A lease takes three steps:
//!
//! | step | file | job |
//! | --- | --- | --- |
//! | demand | `demand.rs` | samples the demand of due buckets, and lets each one's [`borrower`] make a plan |
//! | request | `request.rs` | makes the store stop using what the plans give up, then sends one proposal |
//! | install | `install.rs` | reads the lease from the local pool, stores it, and wakes waiting requests |
//!
//! Between request and install, every member applies the proposal to its [`crate::pool`].
//!
//! The steps do the I/O. The decisions are in [`borrower`], which has no I/O and no clock. The steps share
//! `LoopState` (`state.rs`), which includes the tracked buckets and their timers (`borrowed.rs`).
//!
//! # Other duties
//!
//! The store and Raft meet only in this loop, so it also keeps them consistent:
//!
//! | file | job |
//! | --- | --- |
//! | `upkeep.rs` | runs the periodic duties, and repeats proposals until they take effect |
//! | `session.rs` | joins under a new epoch when the store has a new session |
//! | `liveness.rs` | renews the one deadline of the region's leases |
//! | `sweep.rs` | finds idle leases that must shrink or go back |
//! | `memory.rs` | keeps tracked buckets and ledgers within their memory |
//! | `policies.rs` | activates and acknowledges policies |
//! | `absent.rs` | knows what absent buckets hold after a policy change |
//! | `clock_reports.rs` | reports the wall clock and reads cluster time |
//! | `resets.rs`, `reset_progress.rs` | applies an operator's resets and corrections |
//! | `handover.rs` | resumes the previous daemon's leases, and renews them for the next |
//! | `drain.rs` | returns the other leases at shutdown |
//! | `standby.rs` | limits what a standby does, and ends its takeover |

mod absent;
mod borrowed;
pub mod borrower;
mod clock_reports;
mod demand;
mod drain;
mod handover;
mod install;
mod liveness;
mod memory;
mod policies;
mod request;
mod reset_progress;
mod resets;
mod run;
mod session;
mod standby;
mod state;
mod sweep;
mod upkeep;

pub use run::LeaseLoop;
pub use state::Progress;
