//! Regions with several daemons: a member and its replicas.

mod customers;
mod cut_off;
mod faults;
pub mod fixture;
pub mod keep;
mod limits;
mod probes;
mod restart;
mod rolling;
mod standby;
mod stores;
mod versions;
