//! Builds the views of the cluster that the console, `quorate status` and `quorate top` show.

pub mod books;
pub mod bucket;
pub mod bucket_denials;
mod cluster;
pub mod denials;
mod erasure;
mod keep_events;
mod lapses;
mod lawful_denials;
pub mod layouts;
mod ledger;
mod observe;
pub mod refresh;
pub mod region;
pub mod sharing;
pub mod state;
pub mod text;
mod trail;
pub mod unbalanced;
mod unmatched;
pub mod withheld;
