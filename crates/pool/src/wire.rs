//! The encodings of log operations and of the pool's snapshots, on disk and between regions. Decoding
//! converts every older encoding to today's types. Encoding picks the oldest form that can express the value,
//! so that earlier releases can read it.

mod ops;
mod snapshots;

pub use snapshots::SNAPSHOT_FORMAT;
