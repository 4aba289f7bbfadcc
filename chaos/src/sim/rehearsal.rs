//! `quorate-chaos rehearse`: what faults cost an operator's own policies, and what other settings would cost.
//!
//! Each policy gets its `traffic` and its `variants`. A `run` replays that traffic against one variant
//! through one `fault`, in a cluster of its own. Its `cost` comes from the callers' answers alone.

pub(super) mod command;
mod cost;
mod customers;
mod fault;
mod findings;
mod generated;
mod run;
mod text;
mod traffic;
mod variants;

#[cfg(test)]
mod tests;
