//! The pool's rules, driven by plain operations. The simulation in `chaos/` checks the bound under faults,
//! and what callers get.

mod balances;
mod changes;
mod corrections;
mod counted;
pub(crate) mod customers;
mod debts;
pub(crate) mod fixtures;
pub(crate) mod gaps;
pub(crate) mod kept;
pub(crate) mod kept_standing;
mod loans;
mod members;
mod permits;
mod prepaid;
mod proposing;
mod quotas;
mod raises;
mod recovery;
mod replay;
mod resets;
mod restarts;
mod restore;
mod room;
mod rules;
mod schedules;
pub(crate) mod set_backs;
mod slots;
pub(crate) mod standing;
pub(crate) mod staying;
mod support;
mod trail;
mod unpooled;
mod windows;
mod witness;
mod zones;
