//! Unit tests of the pool's rules, and utilisation tests on a simulated network ([`net`]). The simulation in
//! `chaos/` checks safety under faults.

mod below_limit;
mod changes;
mod corrections;
mod counted;
mod credit;
mod debts;
mod fair;
pub(crate) mod fixtures;
mod kept;
mod loans;
mod members;
mod net;
mod permits;
mod quotas;
mod raises;
mod replay;
mod resets;
mod restarts;
mod restore;
mod retry_after;
mod rules;
mod spikes;
pub(crate) mod standing;
pub(crate) mod staying;
mod steady;
mod support;
mod trail;
mod usable;
mod windows;
mod witness;
mod zones;
