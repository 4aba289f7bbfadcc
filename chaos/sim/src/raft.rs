//! A small deterministic Raft that orders entries for the daemon's copies of the pool.
//!
//! It follows Ongaro and Ousterhout (2014), sections 5 to 7, and changes one voter at a time. A crash loses
//! the unsynced tail of the log and everything in memory.

pub mod cluster;
pub mod config;
pub mod entry;
pub mod log;
mod node;
mod stall;
