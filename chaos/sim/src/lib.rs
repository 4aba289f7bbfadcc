//! Deterministic simulation of a cluster: the daemon's limiter, lease loop and pool on one thread.
//!
//! Time, network, stores and log are simulated, and all randomness comes from the seed. Start reading at
//! [`run()`]. Each layer below uses only itself and the layers after it.
//!
//! | layer | modules |
//! | --- | --- |
//! | entry points | `command`, `campaign`, `run`, `answers`, `credit`, `rehearsal`, `replay` |
//! | kinds of run | `books`, `everyday`, `keep`, `local`, `steady`, `customers`, `sliding`, `maintenance` |
//! | tasks of a run | `callers`, `faults`, `liveness` |
//! | shared state | `world`, `setup`, `options` |
//! | observers | `checks`, `outcome`, `violation` |
//! | cluster | `region`, `replica`, `standby`, `daemon`, `store`, `consensus`, `raft`, `openraft` |
//! | foundations | `policies`, `profile`, `phase`, `network`, `machine`, `planting`, `lock` |

mod accidents;
mod answers;
mod books;
mod callers;
pub mod campaign;
mod checks;
pub mod command;
mod consensus;
mod credit;
mod customers;
mod daemon;
mod everyday;
mod faults;
mod keep;
mod liveness;
mod local;
mod lock;
mod machine;
mod maintenance;
mod network;
mod openraft;
mod options;
mod outcome;
mod phase;
mod planting;
mod policies;
mod profile;
mod raft;
mod region;
pub mod rehearsal;
pub mod replay;
mod replica;
mod run;
mod setup;
mod sliding;
mod standby;
mod steady;
mod store;
mod violation;
mod world;

use quorate_checks::rng;

pub use consensus::LogKind;
pub use openraft::checker::RaftCounts;
pub use openraft::proposals::ProposalCounts;
pub use options::Options;
pub use outcome::{Counts, Outcome};
pub use planting::with_bug;
pub use profile::FaultProfile;
pub use replay::script::{Call, Script, Sender};
pub use rng::SimRng;
pub use run::run;
pub use violation::Violation;

/// The daemon's allocator, which also makes the simulation faster.
#[global_allocator]
static ALLOC: mimalloc::MiMalloc = mimalloc::MiMalloc;
