//! `quorate-chaos cluster`: tests real daemons and Redis servers under load and faults.
//!
//! `command` loads a [`scenario`] and passes it to `run`, which starts a `testbed` of processes. The
//! `injector` plays the timeline while a `recording` sends load and collects the history. `verdict` judges
//! that history and writes the report. `attach` records an existing cluster instead, and `answers` lets
//! tenants play random histories on a testbed. `soak` plays one random scenario after another on the
//! same one, and `ready` a few side by side. Beside the load, or in its place, an `application` may call.

mod accounts;
mod addresses;
mod admin;
mod answers;
mod application;
mod attach;
mod clock;
mod command;
mod daemon;
mod disk;
mod files;
mod folder;
mod injector;
mod kinds;
mod logs;
mod masters;
mod netns;
mod network;
mod options;
mod partitions;
mod pass_marks;
mod process;
mod progress;
mod proxies;
mod ready;
mod recording;
mod redis;
mod run;
mod sampler;
pub mod scenario;
mod sentinel;
mod soak;
mod sync;
mod testbed;
mod usage;
mod verdict;
mod versions;
mod wakeups;

pub use command::{Args, Planted, main, planted, serve};
pub(crate) use files::read_customers;
pub use ready::ReadyArgs;
pub use soak::SoakArgs;
