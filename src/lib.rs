//! Quorate: one API quota, enforced across regions, that stays true when the network does not.
//!
//! The [`limiter`] decides each request against the region's [`store`]. In the background, [`leases`] moves
//! capacity between that store and the [`pool`], which [`raft`] replicates. `docs/design/code.md` follows a
//! request and a lease through the source. The library is internal and has no stable API.
//!
//! Besides the usual terms of rate limiting and Raft, the source uses these:
//!
//! | term | meaning |
//! | --- | --- |
//! | reserve | the part of a limit that a region may spend without asking |
//! | pool | the rest of the limit, which regions lease; also the state machine that accounts for it |
//! | ledger | the pool's accounting of one bucket |
//! | allotment | a region's tokens of one quota window; unlike a lease, it lasts as long as the window |
//! | liveness | the one deadline of a region's leases; an *incarnation* is one unbroken stretch of it |
//! | loan | idle reserve that a region of 0.2.0 lent to the pool |
//! | member | the one daemon of a region that votes and leases |
//! | replica | a stateless daemon that serves callers from its member's buckets: see [`replicas`] |
//! | edition | the numbered policies that a member publishes for its replicas; a *gate* refuses older ones |
//! | dataset | a store's data between two losses; its *origin* says how full absent buckets are |
//! | session | one daemon's hold on one dataset; a restart or a loss of data starts a new one |
//! | epoch | the pool's number for a session, which fences the leases of older ones |

#![deny(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::unimplemented, clippy::todo)]
// The print macros panic on a closed pipe.
#![deny(clippy::print_stdout, clippy::print_stderr)]
#![cfg_attr(
    test,
    allow(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::panic,
        clippy::print_stdout,
        clippy::print_stderr
    )
)]

pub mod cli;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod node;
