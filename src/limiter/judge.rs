//! The judge says why a charge does not fit, when it will, and what is left.
//!
//! The store has decided already whether it fits. Each kind of limit turns that answer and a [`Sight`] into
//! [`Funds`], and one ladder turns those into a verdict. Nothing here reads a clock, the pool or shared
//! state.

pub mod bucket;
mod funds;
mod growth;
mod permits;
mod quota;
mod sight;
mod slots;
mod unpooled;
mod verdicts;

pub use funds::Funds;
pub use sight::{BucketLosses, Sight};
pub use verdicts::{excuses, funds_of, left_of, verdict_of};
