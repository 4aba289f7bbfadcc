//! The judge says why a charge does not fit, when it will, and what is left.
//!
//! The store has decided already whether the charge fits. Each kind of limit turns that answer and a [`View`]
//! into [`Funds`], and one ordered list of rules, `Funds::reason_and_retry`, turns those into a verdict.
//! Nothing here reads a clock, the pool or shared state.
//!
//! The store's answer, the pool's state and the policy in force are of different moments, and what other
//! regions report is always stale. So a difference of two of them can have either sign, and the clamps here
//! are part of the rules. Only what follows from the judge's own code is asserted.

pub mod bucket;
mod funds;
mod growth;
mod permits;
mod quota;
mod sharing;
mod slots;
mod unpooled;
mod verdicts;
mod view;

pub use funds::Funds;
pub use verdicts::{excused_lines, funds_of, left_of, payable_of, verdict_of};
pub use view::{BucketLosses, View};
