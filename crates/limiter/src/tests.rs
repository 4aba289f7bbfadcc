//! Decisions against the memory store, in a region without a lease loop.

mod alone;
mod debts;
mod deferred;
mod numbers;
mod plan_debts;
mod reasons;
mod settlements;
mod shadow;
mod verdicts;
mod wait;
mod zero_limit;
