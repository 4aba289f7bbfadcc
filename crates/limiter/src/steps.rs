//! The steps of a decision. Each does one thing to an order, and none calls the store twice.

pub mod answer;
pub mod demand;
pub mod denial;
pub mod estimates;
pub mod matching;
pub mod past;
pub mod record;
pub mod resize;
pub mod restart;
pub mod screen;
pub mod sharing;
pub mod sources;
pub mod store_call;
pub mod take;
pub mod usage;
pub mod wait;
