//! A region's store, which holds its buckets: [`redis`] or [`memory`]. [`AnyStore`] selects between the two.
//!
//! The limiter sends a [`Take`] for each request. The lease loop sends a [`Prepare`] before each lease
//! request, and an [`Install`] for each lease that the pool grants. Leases without a deadline of their own
//! share one for the whole region, its *liveness*: see [`RegionStore::renew`].
//!
//! Times are on the *store's* clock (Redis' `TIME`) unless stated otherwise: microseconds since the Unix
//! epoch, the same for every daemon of the region.

pub mod accounts;
mod any;
mod consent;
mod contender;
mod data_file;
pub mod installation;
mod interface;
mod lease;
mod lifetimes;
pub mod link;
pub mod maps;
pub mod memory;
pub mod plain_bytes;
mod receipt;
pub mod redis;
pub mod resend;
mod session;
mod stop_note;
mod take;
mod usage;

pub use any::AnyStore;
pub use consent::{Consent, ConsentTicket};
pub use contender::{Contender, SessionOwner, TAKEOVER_AFTER};
pub use data_file::{Content, DataFile, Written};
pub use interface::{RegionStore, Store, StoreError};
pub use lease::{Install, KeptLease, Prepare, Prepared};
pub use quorate_quota::matching::CHARGES_MAX;
pub use receipt::{
    FoundReceipt, ReceiptAction, ReceiptCustomer, ReceiptId, ReceiptLimits, ReceiptOutcome, ReceiptRetention,
    ReceiptStep, Receipts,
};
pub use session::{Session, SessionState, StoreHealth};
pub use stop_note::StopNote;
pub use take::{
    AccountedCharges, Charge, ChargeOutcome, ChargeWindow, ChargedBucket, ChargedCount, CountCharge,
    LateAnswerRule, Take, TakeCharge, Taken, TakenCharge, WindowLossEvents,
};
pub use usage::{
    CountPage, CountStatus, KeyCursor, LabelFilter, Listing, StoredCount, Unreported, UsageCharge,
    UsageCounts, UsageRefund,
};
