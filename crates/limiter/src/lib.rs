//! The decision path: turns a request into a verdict without leaving the region.
//!
//! `Limiter::decide` matches the request against the policies, and calls the store (the region's Redis) once.
//! That answers most requests. The others enter a loop: read the pool's state, and then wait for a lease, ask
//! the store again under an exception, or answer. Only a wait depends on other regions, and the policy's
//! `wait` bounds it.
//!
//! The modules in each row of this table import only from the rows above it. `tests/tidy/main.rs` checks
//! that.
//!
//! | modules | hold |
//! | --- | --- |
//! | `policy` | the policies and customers in force, and cluster time |
//! | `state` | [`Core`] and its parts, where requests meet the lease loop |
//! | `charge` `fair_share` `line` `order` | a request on its way: what it asks, on which terms, and the store's answer |
//! | `calls` `uncharged` `receipt` `permit_token` `idempotency` | what callers send and get back |
//! | `judge` | the reason, the numbers and the retry of every kind; pure |
//! | `look` | reads the pool, debts and faults for the judge |
//! | `steps` | match, past, sources, estimates, sharing, screen, take, demand, wait, answer, denial, record |
//! | `fallback` | the exceptions, which return other terms |
//! | `attempt` `retry_plan` `credit` `redivide` `take_over` `decide` `settle` `settle_lost` `open_estimates` `permits` `pause` `catch_up` | all control flow |

mod attempt;
pub mod calls;
mod catch_up;
mod charge;
mod credit;
mod decide;
mod fair_share;
mod fallback;
mod idempotency;
mod judge;
mod line;
mod look;
mod open_estimates;
mod order;
mod pause;
mod permit_token;
pub mod permits;
mod policy;
pub mod receipt;
mod redivide;
mod retry_plan;
mod settle;
mod settle_lost;
mod state;
mod steps;
mod take_over;
pub mod uncharged;

pub use catch_up::BacklogFile;
pub use decide::{Decide, Limiter};
pub use fallback::alone;
pub use judge::Funds;
pub use open_estimates::queue_estimate_correction;
pub use policy::{active, cluster_time, customers, histories, overrides};
pub use state::link::Link;
pub use state::pool_view::PoolView;
pub use state::{
    Core, bucket_denials, demand, denial_log, denials, faults, meter, new_buckets, remote_pool,
    replica_state, room, shares,
};

/// Locks `mutex` and ignores poisoning, so that one request's panic does not fail all later ones.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
