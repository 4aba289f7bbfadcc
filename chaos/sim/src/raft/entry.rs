//! The entries of the small Raft's log.

use quorate_pool::{Applied, Entry};
use quorate_quota::amount::Micros;
use quorate_raft::ProposeError;
use std::sync::Arc;

pub type ProposeResult = Result<Applied, ProposeError>;

#[derive(Clone, Debug)]
pub struct LogEntry {
    /// The term of the leader that appended the entry.
    pub term: u64,
    pub payload: Payload,
}

#[derive(Clone, Debug)]
pub enum Payload {
    /// A new leader's first entry.
    Blank,
    /// An entry for the pool, and the true time of its stamp.
    Pool(Arc<Entry>, Micros),
    /// The new set of voters.
    Voters(Arc<Vec<usize>>),
}
