//! Support for the black-box tests: real processes, real links and an exact meter.
//!
//! Every process has its own ports and folders, is killed by id on drop, and prints its log's tail if the
//! test failed. Waiting is by polling with a deadline.

pub mod browser;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod daemon;
pub mod envoy;
pub mod guide;
pub mod load;
pub mod masters;
pub mod meter;
pub mod otlp;
pub mod patience;
pub mod proxies;
pub mod redis;
pub mod sentinel;
pub mod tools;

pub use quorate_testing::ports::{free_address, free_ports};
pub use quorate_testing::{HANG, eventually, hold, process};
