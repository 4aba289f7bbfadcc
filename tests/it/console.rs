//! The console in Chromium against three regions: its content, live updates, authorization and accessibility.

mod accessibility;
mod actions;
mod customers;
mod denials;
mod events;
mod fixture;
mod history;
mod money;
mod overview;
mod replicas;
mod support;
mod tenants;
mod terminal;
mod waiting;
mod withheld;
mod wrong_outcomes;
