//! How the registered customers get from the region's main daemon (the *member*) to its replicas, separately
//! from the policies.
//!
//! The store holds the customers in *pieces*, each for a range of ids, and a [`PieceIndex`] with their
//! digests. The *bulletin*, the member's periodic message to its replicas, has the [`RecentCustomerChanges`].
//! So a replica that keeps up reads nothing else. A replica that starts, has missed changes or has a new
//! member reads the index, and then the pieces that it lacks.

mod reader;
mod writer;

pub(super) use reader::CustomersReader;
pub(super) use writer::CustomersWriter;

use quorate_quota::customers::{CustomersHeader, EntryChange};
use serde::{Deserialize, Serialize};

type Digest = [u8; 16];

fn digest(piece: &[u8]) -> Digest {
    blake3::hash(piece).as_bytes().first_chunk().copied().unwrap_or_default()
}

/// The digest of each stored piece of the customer table, at one revision. It is written after those pieces.
#[derive(Debug, Serialize, Deserialize)]
struct PieceIndex {
    /// The nonce of the member's store session: see [`RecentCustomerChanges::session`].
    session: u64,
    outline: CustomersHeader,
    digests: Vec<Digest>,
}

/// The latest changes to the customers, as the member's periodic message to its replicas carries them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RecentCustomerChanges {
    /// The nonce of the member's store session. After a restore from a backup, a new session may have
    /// different customers under the same revision numbers.
    session: u64,
    /// The customers' revision in the last [`PieceIndex`] that this session wrote.
    indexed: Option<u64>,
    /// The revision before the first of `changes`.
    since: u64,
    changes: Vec<EntryChange>,
}

impl RecentCustomerChanges {
    /// The revision after the last change.
    fn revision(&self) -> u64 {
        self.since.saturating_add(u64::try_from(self.changes.len()).unwrap_or(0))
    }

    /// Whether this tells replicas something that the `earlier` changes did not.
    pub fn is_news(&self, earlier: Option<&Self>) -> bool {
        earlier.is_none_or(|earlier| (earlier.indexed, earlier.revision()) != (self.indexed, self.revision()))
    }
}
