//! The stored and sent forms of operations and of the pool. Decoding converts every older form to today's
//! types, and encoding picks the oldest form that can express the value, which earlier releases can read.

mod ops;
mod snapshots;

pub use snapshots::SNAPSHOT_FORMAT;
