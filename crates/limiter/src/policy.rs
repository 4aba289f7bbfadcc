//! The policies and customers in force, and the cluster time that selects a quota's window.

pub mod active;
mod changes;
mod checked_first;
pub mod cluster_time;
pub mod customers;
mod former;
pub mod histories;
mod one;
pub mod overrides;
mod slowed;
