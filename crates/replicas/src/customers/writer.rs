//! Writes the customer table to the store for replicas to read, in *pieces* by ranges of ids. A *pass* writes
//! the pieces that have changed, and then an index of all of them. Between passes, changes travel in the
//! *bulletin*, the main daemon's periodic message to its replicas.

use super::{Digest, PieceIndex, RecentCustomerChanges, digest};
use crate::messages::{PUBLISH_PERIOD, encode};
use quorate_clock as clock;
use quorate_quota::amount::Micros;
use quorate_quota::customers::{Customers, IdRanges};
use quorate_store::link::{Bytes, CustomersPart, ReplicaLink};
use quorate_store::{Session, StoreError};

/// The changed pieces are written to the store once the customers have this many new changes. Fewer changes
/// travel only in the periodic message to replicas.
const CHANGES_PER_PASS: u64 = 128;
/// How long writing customers may delay the next periodic message to replicas.
const STEP_MAX: Micros = Micros::millis(100);
/// After writing changed pieces, the writer pauses this long for each of them. That keeps an import of
/// customers from saturating the network.
const PAUSE_PER_PIECE: Micros = Micros::millis(4);
/// After a new index is written, the periodic messages go on carrying the changes that it covers for this
/// long.
const REPEAT_FOR: Micros = Micros::seconds(5);
/// All pieces of the customer table are written again this often, so that none of their keys expires.
const RENEW_EVERY: Micros = Micros::seconds(86_400);

/// Writes the customers to the store, during one session.
pub(crate) struct CustomersWriter {
    session: Session,
    /// How the customers are divided into pieces, by their ids.
    ranges: IdRanges,
    /// Each piece's digest. `None` unless the store is known to hold the piece.
    digests: Vec<Option<Digest>>,
    /// The pieces that have changed since the last pass began, up to the revision `seen`.
    is_stale: Vec<bool>,
    seen: u64,
    /// The snapshot of the customers that is being written, and the pieces of it that are left to write.
    pass: Option<(Customers, Vec<usize>)>,
    /// How many pieces the current pass began with.
    pass_size: usize,
    /// The revision of the last index, and when it was written.
    indexed: Option<(u64, Micros)>,
    /// The periodic messages to replicas carry the changes after this revision.
    since: u64,
    pauses_until: Micros,
    renews_at: Micros,
}

impl CustomersWriter {
    pub fn new(session: Session, customer_map: &Customers) -> Self {
        let (ranges, now) = (IdRanges::of(customer_map), clock::now());
        Self {
            session,
            ranges,
            digests: vec![None; ranges.pieces()],
            is_stale: vec![true; ranges.pieces()],
            seen: customer_map.revision(),
            pass: None,
            pass_size: 0,
            indexed: None,
            since: customer_map.revision(),
            pauses_until: now,
            renews_at: now + RENEW_EVERY,
        }
    }

    /// The latest changes of the `customer_map`, for the next periodic message to replicas.
    pub fn recent(&self, customer_map: &Customers) -> RecentCustomerChanges {
        let changes = customer_map.last_changes_since(self.since);
        RecentCustomerChanges {
            session: self.session.nonce,
            indexed: self.indexed.map(|(revision, _)| revision),
            since: customer_map.revision().saturating_sub(u64::try_from(changes.len()).unwrap_or(0)),
            changes,
        }
    }

    /// Goes on writing changed pieces to the store, or begins to if that is due.
    pub async fn step(&mut self, store: &impl ReplicaLink, customer_map: &Customers) {
        let now = clock::now();
        self.note_changes(customer_map);
        if let Some((revision, _)) = self.indexed.filter(|(_, at)| now >= *at + REPEAT_FOR) {
            self.since = revision;
        }
        if now < self.pauses_until {
            return;
        }
        let behind = self.indexed.and_then(|(revision, _)| customer_map.revision().checked_sub(revision));
        let is_due = behind.is_none_or(|changes| changes >= CHANGES_PER_PASS) || now >= self.renews_at;
        if self.pass.is_none() && is_due {
            self.begin_pass(customer_map, now);
        }
        if let Err(error) = self.write(store, now + STEP_MAX).await {
            quorate_logging::debug!(%error, "the customers cannot be written for replicas yet");
            // By then the store refuses the failed call as late, so it cannot overwrite a later one.
            self.pauses_until = clock::now() + PUBLISH_PERIOD;
        }
    }

    /// Deletes the index and all pieces from the store. Whatever a failure leaves there expires.
    pub async fn remove(self, store: &impl ReplicaLink) -> Result<(), StoreError> {
        for part in
            std::iter::once(CustomersPart::Index).chain((0..self.ranges.pieces()).map(CustomersPart::Piece))
        {
            store.write_customers_part(self.session, part, Bytes::new()).await?;
        }
        Ok(())
    }

    fn note_changes(&mut self, customer_map: &Customers) {
        match customer_map.changes_since(std::mem::replace(&mut self.seen, customer_map.revision())) {
            Some(changes) => {
                for piece in changes.iter().filter_map(|change| self.ranges.piece_of(change)) {
                    self.is_stale[piece] = true;
                }
            }
            None => self.is_stale.fill(true),
        }
    }

    fn begin_pass(&mut self, customer_map: &Customers, now: Micros) {
        let ranges = self.ranges.max(IdRanges::of(customer_map));
        if ranges != self.ranges || now >= self.renews_at {
            (self.ranges, self.renews_at) = (ranges, now + RENEW_EVERY);
            (self.digests, self.is_stale) = (vec![None; ranges.pieces()], vec![true; ranges.pieces()]);
        }
        let stale: Vec<usize> = (0..ranges.pieces()).rev().filter(|piece| self.is_stale[*piece]).collect();
        self.is_stale.fill(false);
        self.pass_size = stale.len();
        self.pass = Some((customer_map.clone(), stale));
    }

    async fn write(&mut self, store: &impl ReplicaLink, until: Micros) -> Result<(), StoreError> {
        let Some((customer_map, stale)) = &mut self.pass else { return Ok(()) };
        while let Some(&piece) = stale.last() {
            if clock::now() > until {
                return Ok(());
            }
            let bytes = encode(&customer_map.piece(self.ranges, piece));
            let new = Some(digest(&bytes));
            if self.digests[piece].take() == new {
                tokio::task::yield_now().await;
            } else {
                store.write_customers_part(self.session, CustomersPart::Piece(piece), bytes).await?;
            }
            self.digests[piece] = new;
            stale.pop();
        }
        let digests = self.digests.iter().map(|digest| digest.unwrap_or_default()).collect();
        let index = PieceIndex { session: self.session.nonce, outline: customer_map.header(), digests };
        store.write_customers_part(self.session, CustomersPart::Index, encode(&index)).await?;
        let now = clock::now();
        self.indexed = Some((customer_map.revision(), now));
        self.pauses_until = now + PAUSE_PER_PIECE.mul_div(i64::try_from(self.pass_size).unwrap_or(0), 1);
        self.pass = None;
        Ok(())
    }
}
