//! Computes the verdict on each limit: why a charge does not fit, when it will, and how many tokens are left.
//!
//! The *store* is the region's Redis, or its in-memory substitute. A *view* is what the region knows of a
//! bucket beyond the store's answer, such as the pool's level. A bucket's *funds* are its tokens, grouped by
//! how surely a request can get them.
//!
//! The store has decided already whether the charge fits. Each kind of limit turns that answer and a [`View`]
//! into [`Funds`], and one ordered list of rules, `Funds::reason_and_retry`, turns those into a verdict.
//! Nothing here reads a clock, the pool or shared state.
//!
//! The store's answer, the pool's state and the policy were read at different moments, and other regions'
//! reports are always stale. So the difference of two such values can have either sign, and the clamps in
//! these modules are needed. Assertions check only what follows from the modules' own code.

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
pub use verdicts::{excused_lines, funds_of, payable_token_estimates, quota_tokens_left, verdict_of};
pub use view::{BucketLosses, View};
