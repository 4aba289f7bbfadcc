//! `quorate-chaos` injects faults into a Quorate cluster, checks its guarantees and replays failures.
//!
//! Simulated and real clusters both produce a [`History`](oracle::History), which the same invariants check.
//! `docs/design/testing.md` describes the checks.
//!
//! | module | job |
//! | --- | --- |
//! | [`sim`] | runs the daemon's code deterministically, with simulated time, network, stores and log |
//! | [`cluster`] | runs YAML scenarios on real daemons and Redis servers, with a proxy on every link |
//! | [`workload`] | sends requests to real daemons and records the answers |
//! | [`oracle`] | defines the history: the callers' requests and the injected faults |
//! | [`invariants`] | checks a history against the guarantees |
//! | [`reference`](mod@reference) | the one ideal limiter |
//! | `play` | plays random histories of tenants on either kind of cluster |
//! | [`judge`] | holds every answer of a history against that limiter |
//! | [`tally`] | sums up the histories of a soak, in bounded memory |
//! | [`report`] | renders a history and its verdicts as one HTML file |
//! | `rng` | the seeded source of all randomness |

pub mod cluster;
pub mod invariants;
pub mod judge;
pub mod oracle;
mod play;
pub mod reference;
pub mod report;
mod rng;
pub mod sim;
pub mod tally;
pub mod workload;

/// The daemon's allocator, which also makes the simulation faster.
#[global_allocator]
static ALLOC: mimalloc::MiMalloc = mimalloc::MiMalloc;
