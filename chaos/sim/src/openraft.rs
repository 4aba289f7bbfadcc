//! The daemon's Raft ([`quorate_raft::sim`]) inside the simulation.

pub mod checker;
pub mod cluster;
pub mod proposals;
#[cfg(test)]
mod tests;
