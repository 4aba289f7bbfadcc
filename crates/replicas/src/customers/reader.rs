//! Keeps a replica's copy of the customer table up to date, from the pieces that the region's main daemon
//! (the *member*) writes to the store. The copy changes in place, so the replica never holds two.

use super::{Digest, PieceIndex, RecentCustomerChanges, digest};
use crate::messages::decode;
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::customers::{Customers, IdRanges};
use quorate_store::StoreError;
use quorate_store::link::{CustomersPart, ReplicaLink};

/// The longest that reading customers may delay the replica's next read of the member's periodic message.
const STEP_MAX: Micros = Micros::millis(200);

/// A replica's copy of the customers, and its progress in reading them from the store.
#[derive(Debug)]
pub(crate) struct CustomersReader {
    customer_map: Customers,
    /// The nonce of the member's store session that `customer_map` comes from. `None` while pieces of the
    /// table are missing.
    session: Option<u64>,
    /// Each piece's digest. `None` if the piece is unread, or has changed since it was read.
    digests: Vec<Option<Digest>>,
    /// `customer_map` has been complete once, although some customers may be out of date.
    is_usable: bool,
    has_changed: bool,
}

impl CustomersReader {
    /// Begins with the customers that the replica already has, if any.
    pub fn new(customer_map: Option<Customers>) -> Self {
        let (is_usable, customer_map) = (customer_map.is_some(), customer_map.unwrap_or_default());
        Self { customer_map, session: None, digests: Vec::new(), is_usable, has_changed: false }
    }

    /// The replica's customers. `None` until they have been complete once.
    pub fn customer_map(&self) -> Option<&Customers> {
        self.is_usable.then_some(&self.customer_map)
    }

    /// The customers, if they have changed since the last call.
    pub fn changed_customer_map(&mut self) -> Option<&Customers> {
        std::mem::take(&mut self.has_changed).then_some(&self.customer_map).filter(|_| self.is_usable)
    }

    /// Catches up with the member's customers, as far as the store allows. Returns whether more can be read
    /// at once.
    pub async fn step(
        &mut self,
        store: &impl ReplicaLink,
        recent: &RecentCustomerChanges,
    ) -> Result<bool, StoreError> {
        if self.apply(recent) {
            return Ok(false);
        }
        let own = self.customer_map.revision();
        let is_better =
            |indexed| self.session != Some(recent.session) || indexed > own || own > recent.revision();
        if !recent.indexed.is_some_and(is_better) {
            return Ok(false);
        }
        let index = decode::<PieceIndex>(&store.read_customers_part(CustomersPart::Index).await?);
        let Some(index) = index.filter(|index| index.session == recent.session) else { return Ok(false) };
        let has_more = self.read_pieces(store, &index).await?;
        self.apply(recent);
        Ok(has_more)
    }

    /// Applies the `recent` changes. Returns `false` if they do not continue from the replica's revision.
    fn apply(&mut self, recent: &RecentCustomerChanges) -> bool {
        let known = self.customer_map.revision().checked_sub(recent.since);
        let known = known.filter(|_| self.session == Some(recent.session));
        let Some(new) = known.and_then(|known| recent.changes.get(usize::try_from(known).ok()?..)) else {
            return false;
        };
        let ranges = IdRanges::new(self.digests.len());
        for change in new {
            if let Some(digest) = ranges.piece_of(change).and_then(|piece| self.digests.get_mut(piece)) {
                *digest = None;
            }
            self.customer_map.change(change.clone());
            self.has_changed = true;
        }
        true
    }

    async fn read_pieces(
        &mut self,
        store: &impl ReplicaLink,
        index: &PieceIndex,
    ) -> Result<bool, StoreError> {
        let (ranges, until) = (IdRanges::new(index.digests.len()), clock::now() + STEP_MAX);
        if self.digests.len() != index.digests.len() {
            self.digests = vec![None; index.digests.len()];
        }
        self.customer_map.set_header(&index.outline);
        (self.session, self.has_changed) = (None, true);
        for (piece, (known, listed)) in self.digests.iter_mut().zip(&index.digests).enumerate() {
            if *known == Some(*listed) {
                continue;
            }
            if clock::now() > until {
                return Ok(true);
            }
            let bytes = store.read_customers_part(CustomersPart::Piece(piece)).await?;
            // A different digest means that the member is writing the next revision, and will announce it.
            let Some(content) = (digest(&bytes) == *listed).then(|| decode(&bytes)).flatten() else {
                return Ok(false);
            };
            self.customer_map.set_piece(ranges, piece, content);
            *known = Some(*listed);
        }
        (self.session, self.is_usable) = (Some(index.session), true);
        Ok(false)
    }
}
