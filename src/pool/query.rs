//! Read-only queries. Each works on a copy of a ledger, so reading never changes a pool.

pub(super) mod allotments;
pub(super) mod balance;
pub(super) mod customers;
pub(super) mod debts;
pub(super) mod keeping;
pub(super) mod leases;
pub(super) mod preview;
pub(super) mod reach;
pub(super) mod schedules;
pub(super) mod views;
pub(super) mod withheld;
