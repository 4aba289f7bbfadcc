//! A copy-on-write map from buckets to their ledgers (the records of who has leased what). It is a tree of
//! *shards*, each with sixteen *leaves*.
//!
//! Snapshots are written from a clone of the pool. A deep copy of a million ledgers would block the log for a
//! second. Cloning this map only increments a few thousand reference counts. A write to a shared shard copies
//! its sixteen pointers and one leaf: about fifteen ledgers out of a million.

use super::ledger::Ledger;
use quorate_quota::bucket::BucketId;
use serde::de::{MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;

/// The first twelve bits of a bucket id.
type ShardKey = u16;

/// Leaves, indexed by the next four bits of a bucket id. An empty leaf is `None`.
type LedgerShard<T> = [Option<Arc<Leaf<T>>>; LEAVES];

const LEAVES: usize = 16;

/// Ledgers, or whatever else the pool keeps for each bucket, ordered by bucket id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LedgerMap<T = Ledger> {
    /// No shard is empty.
    shards: BTreeMap<ShardKey, Arc<LedgerShard<T>>>,
    len: usize,
}

/// One or more ledgers, sorted by bucket id.
///
/// All leaves grow at the same pace, so the allocator cannot reuse the buffers that they outgrow. Boxing the
/// ledgers keeps those buffers small.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Leaf<T>(Vec<(BucketId, Box<T>)>);

impl<T> Leaf<T> {
    fn find(&self, bucket: &BucketId) -> Result<usize, usize> {
        self.0.binary_search_by(|(id, _)| id.cmp(bucket))
    }

    /// The index of the first bucket greater than `after`.
    fn first_after(&self, after: Option<BucketId>) -> usize {
        after.map_or(0, |after| self.0.partition_point(|(id, _)| *id <= after))
    }

    fn insert(&mut self, at: usize, bucket: BucketId, ledger: T) {
        if self.0.len() == self.0.capacity() {
            // Doubling would waste a third of the memory.
            self.0.reserve_exact(2);
        }
        self.0.insert(at, (bucket, Box::new(ledger)));
    }
}

impl<T: Clone + Default> LedgerMap<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, bucket: &BucketId) -> Option<&T> {
        let (key, leaf) = locate(bucket);
        let leaf = self.shards.get(&key)?.get(leaf)?.as_deref()?;
        leaf.0.get(leaf.find(bucket).ok()?).map(|(_, ledger)| &**ledger)
    }

    pub(super) fn contains_key(&self, bucket: &BucketId) -> bool {
        self.get(bucket).is_some()
    }

    pub(super) fn get_mut(&mut self, bucket: &BucketId) -> Option<&mut T> {
        let (key, leaf) = locate(bucket);
        let shard = self.shards.get_mut(&key)?;
        let at = shard.get(leaf)?.as_ref()?.find(bucket).ok()?;
        let leaf = Arc::make_mut(shard).get_mut(leaf)?.as_mut()?;
        Arc::make_mut(leaf).0.get_mut(at).map(|(_, ledger)| &mut **ledger)
    }

    /// The bucket's value, which is inserted if absent. Always returns `Some`: the `Option` avoids indexing
    /// that could panic.
    pub(super) fn get_or_insert_with(&mut self, bucket: BucketId, new: impl FnOnce() -> T) -> Option<&mut T> {
        let (key, leaf) = locate(&bucket);
        let shard = Arc::make_mut(self.shards.entry(key).or_default());
        let leaf = Arc::make_mut(shard.get_mut(leaf)?.get_or_insert_default());
        let at = leaf.find(&bucket).unwrap_or_else(|at| {
            leaf.insert(at, bucket, new());
            self.len = self.len.saturating_add(1);
            at
        });
        leaf.0.get_mut(at).map(|(_, ledger)| &mut **ledger)
    }

    pub(super) fn remove(&mut self, bucket: &BucketId) {
        if !self.contains_key(bucket) {
            return;
        }
        let (key, leaf) = locate(bucket);
        let Some(shard) = self.shards.get_mut(&key).map(Arc::make_mut) else { return };
        let Some(leaf) = shard.get_mut(leaf) else { return };
        leaf.take_if(|leaf| {
            let Leaf(ledgers) = Arc::make_mut(leaf);
            ledgers.retain(|(id, _)| id != bucket);
            ledgers.shrink_to_fit();
            ledgers.is_empty()
        });
        self.len = self.len.saturating_sub(1);
        if shard.iter().all(Option::is_none) {
            self.shards.remove(&key);
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&BucketId, &T)> {
        self.after(None)
    }

    /// The ledgers of buckets greater than `after`.
    pub(super) fn after(&self, after: Option<BucketId>) -> impl Iterator<Item = (&BucketId, &T)> {
        let shards = self.shards.range(after.as_ref().map_or(0, |after| locate(after).0)..);
        let leaves = shards.flat_map(|(_, shard)| shard.iter().flatten());
        leaves.flat_map(move |leaf| {
            leaf.0.iter().skip(leaf.first_after(after)).map(|(id, ledger)| (id, &**ledger))
        })
    }

    /// Like [`Self::after`], but mutable. Copies a shared leaf only when the iterator reaches it.
    pub(super) fn after_mut(&mut self, after: Option<BucketId>) -> impl Iterator<Item = (&BucketId, &mut T)> {
        let shards = self.shards.range_mut(after.as_ref().map_or(0, |after| locate(after).0)..);
        let leaves = shards.flat_map(|(_, shard)| Arc::make_mut(shard).iter_mut().flatten());
        leaves
            .flat_map(move |leaf| {
                let first = leaf.first_after(after);
                let ledgers = if first == leaf.0.len() { &mut [] } else { &mut *Arc::make_mut(leaf).0 };
                ledgers.iter_mut().skip(first)
            })
            .map(|(id, ledger)| (&*id, &mut **ledger))
    }
}

impl LedgerMap {
    /// The ledgers of the selected policies. Copies only leaves that contain one.
    pub(super) fn of_policies_mut<'a>(
        &'a mut self,
        selected: &'a dyn Fn(u32) -> bool,
    ) -> impl Iterator<Item = (&'a BucketId, &'a mut Ledger)> {
        let has = move |leaf: &Arc<Leaf<Ledger>>| leaf.0.iter().any(|(_, ledger)| selected(ledger.policy));
        let shards = self.shards.values_mut().filter(move |shard| shard.iter().flatten().any(has));
        let leaves = shards.flat_map(|shard| Arc::make_mut(shard).iter_mut().flatten());
        let ledgers = leaves.filter(move |leaf| has(leaf)).flat_map(|leaf| Arc::make_mut(leaf).0.iter_mut());
        ledgers.filter(move |(_, ledger)| selected(ledger.policy)).map(|(id, ledger)| (&*id, &mut **ledger))
    }
}

/// A bucket's shard key and leaf index.
fn locate(bucket: &BucketId) -> (ShardKey, usize) {
    let [first, second, ..] = bucket.0;
    (ShardKey::from(first) << 4 | ShardKey::from(second >> 4), usize::from(second) % LEAVES)
}

impl<T: Clone + Default + Serialize> Serialize for LedgerMap<T> {
    /// Writes the same bytes as a flat [`BTreeMap`], so sharding is not part of the snapshot format.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len))?;
        for (bucket, ledger) in self.iter() {
            map.serialize_entry(bucket, ledger)?;
        }
        map.end()
    }
}

impl<'de, T: Clone + Default + Deserialize<'de>> Deserialize<'de> for LedgerMap<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(LedgerMapVisitor(PhantomData))
    }
}

struct LedgerMapVisitor<T>(PhantomData<T>);

impl<'de, T: Clone + Default + Deserialize<'de>> Visitor<'de> for LedgerMapVisitor<T> {
    type Value = LedgerMap<T>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ledgers by bucket")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<LedgerMap<T>, A::Error> {
        let mut shards = LedgerMap::default();
        while let Some((bucket, ledger)) = entries.next_entry()? {
            shards.get_or_insert_with(bucket, || ledger);
        }
        Ok(shards)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_quota::amount::Micros;

    fn bucket(n: u16) -> BucketId {
        let mut id = [0; 16];
        id[..2].copy_from_slice(&n.wrapping_mul(40_503).to_be_bytes());
        BucketId(id)
    }

    fn filled() -> LedgerMap {
        let mut shards = LedgerMap::default();
        for n in 0..10_000 {
            shards.get_or_insert_with(bucket(n), || Ledger::new(u32::from(n % 3), Micros::ZERO));
        }
        shards
    }

    #[test]
    fn serializes_like_a_sorted_map() {
        let shards = filled();
        let map: BTreeMap<BucketId, Ledger> = shards.iter().map(|(id, l)| (*id, l.clone())).collect();
        assert_eq!(map.len(), shards.len());
        assert!(shards.iter().map(|(id, _)| *id).eq(map.keys().copied()));
        let bytes = postcard::to_stdvec(&map).unwrap();
        assert_eq!(postcard::to_stdvec(&shards).unwrap(), bytes);
        assert_eq!(postcard::from_bytes::<LedgerMap>(&bytes).unwrap(), shards);
        let from = bucket(5);
        assert!(shards.after(Some(from)).map(|(id, _)| *id).eq(map.keys().copied().filter(|id| *id > from)));
    }

    #[test]
    fn a_clone_shares_unmodified_leaves() {
        let mut shards = filled();
        let copy = shards.clone();
        shards.get_mut(&bucket(7)).unwrap().policy = 9;
        shards.remove(&bucket(8));
        assert!(shards.get_mut(&bucket(10_001)).is_none());
        let leaves = |shards: &LedgerMap| -> Vec<Arc<Leaf<Ledger>>> {
            shards.shards.values().flat_map(|shard| shard.iter().flatten().cloned()).collect()
        };
        let (left, right) = (leaves(&shards), leaves(&copy));
        assert!(copy.shards.len() > 4_000 && right.len() > 9_000);
        let shared = left.iter().filter(|leaf| right.iter().any(|other| Arc::ptr_eq(leaf, other))).count();
        // The write copied one leaf, and the removal emptied another.
        assert_eq!((shared, left.len()), (right.len() - 2, right.len() - 1));
        assert_eq!(
            (copy.get(&bucket(7)).unwrap().policy, shards.get(&bucket(7)).unwrap().policy),
            (7 % 3, 9)
        );
        assert!(copy.contains_key(&bucket(8)) && !shards.contains_key(&bucket(8)));
        assert_eq!((shards.len(), copy.len()), (9_999, 10_000));
        shards.remove(&bucket(7));
        assert_eq!(shards.len(), 9_998);
        assert_eq!(
            shards.clone().of_policies_mut(&|policy| policy == 1).count(),
            shards.iter().filter(|(_, l)| l.policy == 1).count()
        );
    }
}
