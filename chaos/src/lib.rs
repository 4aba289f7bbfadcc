//! `quorate-chaos` injects faults into a Quorate cluster, checks its guarantees and replays failures.
//!
//! [`quorate_sim`] simulates clusters, and [`quorate_checks`] judges their histories. This crate adds what
//! needs real processes, or the daemon's servers and commands.
//!
//! | module | job |
//! | --- | --- |
//! | [`cluster`] | runs YAML scenarios on real daemons and Redis servers, with a proxy on every link |
//! | [`workload`] | sends requests to real daemons and records the answers |
//! | [`rehearse`] | reads an operator's files for a simulated rehearsal |

pub mod cluster;
pub mod rehearse;
pub mod workload;
