//! Splits the [`Customers`] table into *pieces*, so that a copy of the table can be updated one piece at a
//! time. A piece holds the data of one range of customer ids.

use super::credits::OwnCredits;
use super::{Adjustment, Customer, CustomerId, Customers, EntryChange, KeptStartingCredits, SharedMap};
use crate::bucket::BucketId;
use serde::{Deserialize, Serialize};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

/// The upper bound on the average number of customers and adjusted buckets in a piece. That many take about
/// 36 kB.
const ENTRIES_PER_PIECE: usize = 1_024;

/// Divides the customers' ids into equal ranges. Ids are hashes, so the pieces are about equally large.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdRanges(u128);

impl IdRanges {
    #[must_use]
    pub fn new(pieces: usize) -> Self {
        Self(u128::try_from(pieces).unwrap_or(1).max(1))
    }

    /// The id ranges for a customers table of this size. Their number is a power of two, so it changes only
    /// when the table has doubled.
    #[must_use]
    pub fn of(customer_map: &Customers) -> Self {
        Self::new(
            customer_map
                .size()
                .saturating_add(customer_map.adjusted())
                .div_ceil(ENTRIES_PER_PIECE)
                .next_power_of_two(),
        )
    }

    #[must_use]
    pub fn pieces(self) -> usize {
        usize::try_from(self.0).unwrap_or(1)
    }

    /// The index of the piece that `change` affects. `None` if it changes only the [`CustomersHeader`].
    #[must_use]
    pub fn piece_of(self, change: &EntryChange) -> Option<usize> {
        let id = match change {
            EntryChange::Customer(id, _) | EntryChange::Credit(_, super::CreditOwner::Customer(id), _) => *id,
            EntryChange::Bucket(bucket, _) => CustomerId::in_bucket(*bucket),
            EntryChange::Credit(..) => return None,
        };
        usize::try_from(u128::from(id.0).saturating_mul(self.0) >> 64).ok()
    }

    fn ids(self, piece: usize) -> RangeInclusive<CustomerId> {
        let start = |piece: usize| (u128::try_from(piece).unwrap_or(0) << 64).div_ceil(self.0);
        let id = |id: u128| CustomerId(u64::try_from(id).unwrap_or(u64::MAX));
        id(start(piece))..=id(start(piece.saturating_add(1)).saturating_sub(1))
    }
}

/// The customer records, top-ups, limit overrides and kept starting credits of one range of customer ids,
/// sorted by id.
#[derive(Debug, Serialize, Deserialize)]
pub struct Piece {
    customers: Vec<(CustomerId, Arc<Customer>)>,
    adjustments: Vec<((CustomerId, BucketId), Adjustment)>,
    credits: OwnCredits,
}

/// The part of the `Customers` table that is in no piece: its revision, and the plans' former starting
/// credits.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CustomersHeader {
    revision: u64,
    offers: KeptStartingCredits,
}

impl Customers {
    #[must_use]
    pub fn piece(&self, cut: IdRanges, piece: usize) -> Piece {
        let ids = cut.ids(piece);
        Piece {
            customers: entries(&self.customers, ids.clone()),
            adjustments: entries(&self.adjustments, buckets(&ids)),
            credits: self.credits.customer_credits_in(&ids),
        }
    }

    #[must_use]
    pub fn header(&self) -> CustomersHeader {
        CustomersHeader { revision: self.revision, offers: self.credits.without_customer_credits() }
    }

    /// Takes the header of another `Customers`, as the first step of copying it. The copy is complete once
    /// all pieces that differ are set.
    pub fn set_header(&mut self, header: &CustomersHeader) {
        (self.revision, self.journal) = (header.revision, SharedMap::default());
        self.credits.set_offers(&header.offers);
    }

    /// Replaces one piece with `content`. Unchanged entries keep their memory, which clones of the map share.
    pub fn set_piece(&mut self, cut: IdRanges, piece: usize, content: Piece) {
        let ids = cut.ids(piece);
        replace(&mut self.customers, ids.clone(), content.customers);
        replace(&mut self.adjustments, buckets(&ids), content.adjustments);
        self.credits.replace_customer_credits(&ids, content.credits);
    }

    /// Like [`Self::changes_since`], but returns the newest changes if the journal no longer has them all.
    #[must_use]
    pub fn last_changes_since(&self, revision: u64) -> Vec<EntryChange> {
        let later = self.journal.range((Bound::Excluded(revision), Bound::Unbounded));
        later.map(|(_, change)| change.clone()).collect()
    }
}

fn buckets(ids: &RangeInclusive<CustomerId>) -> RangeInclusive<(CustomerId, BucketId)> {
    (*ids.start(), BucketId([0; 16]))..=(*ids.end(), BucketId([u8::MAX; 16]))
}

pub(super) fn entries<K: Ord + Copy, V: Clone>(
    map: &SharedMap<K, V>,
    keys: RangeInclusive<K>,
) -> Vec<(K, V)> {
    map.range::<K, _>(keys).map(|(key, value)| (*key, value.clone())).collect()
}

/// Replaces all of the map's entries in the range `keys` with `sorted`.
pub(super) fn replace<K: Ord + Copy, V: Clone + PartialEq>(
    map: &mut SharedMap<K, V>,
    keys: RangeInclusive<K>,
    sorted: Vec<(K, V)>,
) {
    let is_gone = |key: &K| sorted.binary_search_by_key(key, |(key, _)| *key).is_err();
    let gone: Vec<K> = map.range::<K, _>(keys).map(|(key, _)| *key).filter(is_gone).collect();
    for key in &gone {
        map.remove_cow(key);
    }
    for (key, value) in sorted {
        if map.get(&key) != Some(&value) {
            map.insert_cow(key, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::customers::{CreditOwner, CustomerTerms};
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    fn random_change(rng: &mut StdRng, customer_map: &Customers) -> EntryChange {
        let name = rng.random_range(0..300).to_string();
        let (id, policy) = (CustomerId::of(&name), Arc::from(["p", "q"][rng.random_range(0..2_usize)]));
        let bucket = id.mark(BucketId([rng.random_range(0..2); 16]));
        let (terms, revision) = (Some(CustomerTerms::default()), customer_map.revision() + 1);
        match rng.random_range(0..20) {
            0 => EntryChange::Credit(policy, CreditOwner::Subscribers(None), rng.random_range(1..99)),
            1 => EntryChange::Credit(policy, CreditOwner::Customer(id), rng.random_range(1..99)),
            2..5 => EntryChange::Bucket(bucket, Some(Adjustment { quota: None, added: rng.random() })),
            5..7 => EntryChange::Bucket(bucket, None),
            7..10 => EntryChange::Customer(id, None),
            _ => EntryChange::Customer(
                id,
                Some(Arc::new(Customer { terms, revision, ..Customer::unknown(&name) })),
            ),
        }
    }

    #[test]
    fn the_pieces_that_changes_name_turn_one_book_into_the_next_or_any_other() {
        for (seed, pieces) in (0..40).zip([1, 3, 64, 1_000].into_iter().cycle()) {
            let (mut rng, cut) = (StdRng::seed_from_u64(seed), IdRanges::new(pieces));
            let [mut customer_map, stranger] = [(); 2].map(|()| {
                let mut customer_map = Customers::default();
                (0..rng.random_range(0..500))
                    .for_each(|_| customer_map.change(random_change(&mut rng, &customer_map)));
                customer_map
            });
            let earlier = customer_map.clone();
            (0..20).for_each(|_| customer_map.change(random_change(&mut rng, &customer_map)));
            let changes = customer_map.last_changes_since(earlier.revision());
            let named: Vec<usize> = changes.iter().filter_map(|change| cut.piece_of(change)).collect();
            for (mut copy, differing) in [(earlier, named), (stranger, (0..pieces).collect())] {
                copy.set_header(&customer_map.header());
                differing
                    .into_iter()
                    .for_each(|piece| copy.set_piece(cut, piece, customer_map.piece(cut, piece)));
                assert_eq!(
                    copy,
                    Customers { journal: SharedMap::default(), ..customer_map.clone() },
                    "seed {seed}"
                );
            }
        }
    }
}
