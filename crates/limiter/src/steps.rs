//! The steps of deciding a request. Each does one thing to the request's `Order`, and none calls the store
//! (the region's Redis) twice.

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
