//! The decision path: turns a request into a verdict without leaving the region.
//!
//! `Limiter::decide` in `decide.rs` calls five steps in order, one file each:
//!
//! | step | file | job |
//! | --- | --- | --- |
//! | match | `matching.rs` | turns the request into one charge per matching limit |
//! | screen | `screen.rs` | refuses buckets that the caller may not create |
//! | take | `take.rs` | takes all charges from the store or none, and reports demand to the lease loop |
//! | wait | `wait.rs` | lets a denied request wait for a lease that is on its way, and retries |
//! | answer | `answer.rs` | builds the verdict, and records it in the metrics |
//!
//! The usual request costs one store call, or none if the [`denials`] cache answers it. Only the wait step
//! depends on other regions, and the policy's `wait` bounds it. `outlook.rs` predicts what a wait would
//! bring, and `shadow.rs` acts on that prediction for policies that must not wait.
//!
//! The steps pass along a list of `PendingCharge` (`charge.rs`), which `store_call.rs` converts for the
//! store. [`permits`] renews and releases the permits that a request has acquired. [`calls`] adds named costs
//! and ids to a request, and [`receipt`] settles its estimate. [`customers`] gives a bucket its customer's
//! quota, and `usage.rs` counts what it uses. [`local`] lets a region that is cut off decide alone, and
//! `cause.rs` says whose fault a denial is.
//!
//! # Shared state
//!
//! The limiter knows neither Raft nor the lease loop. It meets the lease loop only in [`Core`]:
//!
//! | module | holds | written by |
//! | --- | --- | --- |
//! | [`active`] | the policies in force | lease loop |
//! | [`cluster_time`] | the time that selects quota windows | lease loop |
//! | `pool_view` | the tokens in reach, `debts` of other regions, the time of a lease | lease loop |
//! | [`faults`] | outages, losses, and what an operator has opened | lease loop |
//! | [`demand`] | demand and lease request state per bucket | both |
//! | [`denials`] | recent denials of the store | both |
//! | [`new_buckets`] | each caller's budget for new buckets | limiter |
//! | `fallback` | local buckets for store outages | limiter |
//! | `deferred` | costs that wait for the store | limiter |
//! | [`meter`] | counts for the console | limiter |
//! | [`replica_state`] | on a member: its replicas' gate | their host |
//! | [`remote_pool`] | on a replica: the pool's levels | its follower |

pub mod active;
mod answer;
pub mod calls;
mod cause;
mod charge;
mod checked_first;
pub mod cluster_time;
pub mod customers;
mod debts;
mod decide;
mod deferred;
pub mod demand;
pub mod denial_log;
pub mod denials;
mod fallback;
pub mod faults;
mod gateway;
pub mod local;
mod lost_receipts;
mod matching;
pub mod meter;
pub mod new_buckets;
mod outlook;
pub mod overrides;
mod permit_token;
pub mod permits;
mod pool_view;
pub mod receipt;
mod refunds;
pub mod remote_pool;
pub mod replica_state;
mod screen;
mod shadow;
mod shared;
mod slots;
mod store_call;
mod take;
mod usage;
mod wait;

pub use decide::{Decide, Limiter};
pub use pool_view::PoolView;
pub use shared::Core;

/// Ignores poisoning, so that one request's panic does not fail all later ones.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod zero_limit_tests;
