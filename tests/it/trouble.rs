//! Nothing is stuck or silent: each test causes a failure, reads it where an operator would look, and follows
//! the runbook.

mod advice;
mod data_dir;
mod disks;
mod files;
mod gateways;
mod lawful;
pub mod observe;
pub mod prometheus;
mod pushes;
mod quorum;
mod replicas;
mod slow;
mod stalled_disk;
mod store;
mod usage;
pub mod warnings;
