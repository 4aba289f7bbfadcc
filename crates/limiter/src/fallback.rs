//! The exceptions that let a request pass although the store (the region's Redis) would deny it, or is down.
//! Most return relaxed *terms* on which to ask the store again, such as leave to go into debt. The exceptions
//! for a failed store decide without it, and later send it the charges that it has missed.
//!
//! | module | lets a request pass although |
//! | --- | --- |
//! | [`overshoot`] | the region lacks the tokens, if it knows that the tenant has them |
//! | [`debts`] | the region is in debt, if it asks for nothing and the pool covers that |
//! | [`alone`] | the region cannot reach the pool |
//! | [`store_down`], [`repayment`], [`deferred`], [`unsent_permits`] | the store has failed |
//! | [`recovery`], [`lost_receipts`], [`settled_before`] | the store is back, but lacks what it had |
//! | [`gateway`] | one of several `quota_mode` limits is exhausted |
//! | [`shadow`] | a shadow policy would have had to wait |

pub mod alone;
pub mod debts;
pub mod deferred;
pub mod gateway;
pub mod lost_receipts;
pub mod overshoot;
pub mod recovery;
pub mod repayment;
pub mod settled_before;
pub mod shadow;
pub mod store_down;
pub mod unsent_permits;
