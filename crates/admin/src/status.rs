//! Builds the views of the cluster that the console, `quorate status` and `quorate top` show.

mod audit_events;
pub mod books;
pub mod bucket;
pub mod bucket_denials;
mod cluster;
pub mod denials;
mod erasure;
mod keep_events;
mod lapsed_estimates;
pub mod layouts;
mod ledger;
mod observe;
pub mod refresh;
pub mod region;
pub mod sharing;
pub mod state;
pub mod text;
pub mod unbalanced;
mod unmatched;
pub mod withheld;
mod within_limit_denials;
