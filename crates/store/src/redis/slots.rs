//! Maps the store's *shards* (groups of buckets) to the hash slots of a Redis Cluster.
//!
//! A script may touch keys of one slot only. So the store uses a fixed number of evenly spread slots, one for
//! each shard. A slot holds its shard's buckets and the key that records their owner, so these migrate
//! together.

/// The number of shards in a Redis Cluster. Part of the stored format.
pub(super) const SHARDS: usize = 12;
/// Each shard's hash tag: the smallest number that hashes into the middle fifth of the shard's twelfth of the
/// slots. Part of the stored format.
const TAGS: [u16; SHARDS] = [117, 69, 58, 116, 68, 59, 111, 9, 56, 110, 39, 57];

pub(super) fn tag(shard: usize) -> u16 {
    TAGS.get(shard).copied().unwrap_or_default()
}

pub(super) fn slot(shard: usize) -> u16 {
    fred::util::redis_keyslot(tag(shard).to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_spread_evenly_and_do_not_change() {
        let slots: Vec<u16> = (0..SHARDS).map(slot).collect();
        assert_eq!(slots, [645, 2121, 3387, 4772, 6248, 7450, 8771, 10106, 11509, 12898, 14268, 15572]);
    }
}
