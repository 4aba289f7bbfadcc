//! A simulated store that can answer late or never, lose its data, roll back and step its clock.
//!
//! It uses the daemon's bucket arithmetic and the session rules of the Redis scripts. It serves the daemon
//! that attached last and fences all others. After a data loss it starts a dataset of empty buckets.
//!
//! With `--failovers` its daemons number their calls, and send again what a [copy] lacks: see [`recovery`].

pub mod change;
pub mod client;
pub mod copy;
pub mod disk;
pub mod link;
pub mod membership;
pub mod numbering;
pub mod recovery;
pub mod route;
pub mod server;
pub mod spent;
pub mod state;
