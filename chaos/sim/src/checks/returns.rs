//! S7: returned tokens count only as far as the pool has counted their burst since they left the store.
//!
//! S2 shows a breach of this rule only if the pool has filled and been spent in the meantime, which is rare.

use super::meter::show;
use quorate_pool::{Entry, Op, Pool, RegionId};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{BucketId, Incarnation};
use std::collections::BTreeMap;

/// Follows the committed log.
#[derive(Debug, Default)]
pub(super) struct Returns {
    incarnations: BTreeMap<RegionId, Incarnation>,
    /// The Raft time at which a lease last ended with its incarnation, and the burst of its kept part.
    ended: BTreeMap<(RegionId, BucketId), (Micros, Tokens)>,
}

impl Returns {
    /// Notes the leases of these `buckets` that have just ended.
    pub(super) fn follow<'a>(&mut self, pool: &Pool, buckets: impl Iterator<Item = &'a BucketId> + Clone) {
        for region in pool.members().map(|member| member.id) {
            let now = pool.cluster().liveness(region, pool.epoch(region).0).map(|live| live.incarnation);
            let before = match now {
                Some(now) => self.incarnations.insert(region, now),
                None => self.incarnations.remove(&region),
            };
            // A new epoch has no deadline for its store at first, but may continue the incarnation.
            let has_ended = |bucket: &&BucketId| {
                let record = pool.record(**bucket, region);
                record.is_none_or(|record| pool.cluster().lease_end(record) <= pool.raft_time())
            };
            for bucket in buckets.clone().filter(|_| before.is_some() && before != now).filter(has_ended) {
                let kept = pool.record(*bucket, region).map_or(Tokens::ZERO, |record| record.kept.burst);
                self.ended.insert((region, *bucket), (pool.raft_time(), kept));
            }
        }
    }

    /// Checks an entry that `pool` is about to apply.
    pub(super) fn check(&self, pool: &Pool, term: u64, entry: &Entry) -> Option<String> {
        entry.ops.iter().enumerate().find_map(|(at, op)| {
            let Op::RequestTokens { request: sent, terms, mix: None } = op else { return None };
            let request = &sent.request;
            let &(ended_at, kept) = self.ended.get(&(request.region, request.bucket))?;
            // An entry that comes late takes a region's last stamp back, so the record that it has read
            // counts too.
            let record = pool.record(request.bucket, request.region);
            let read_at = record.filter(|read| read.seq == request.read_seq).map(|read| read.requested_at);
            if read_at.max(Some(request.seen.raft_time)) >= Some(ended_at) || request.returned <= kept {
                return None;
            }
            let tokens_with = |returned| {
                let (mut pool, mut sent) = (pool.clone(), sent.clone());
                sent.request.returned = returned;
                let ops = [
                    &entry.ops[..at],
                    &[Op::RequestTokens { request: sent, terms: terms.clone(), mix: None }],
                ]
                .concat();
                pool.apply(term, &Entry { stamp: entry.stamp, ops });
                let records = pool.members().filter_map(|member| pool.record(request.bucket, member.id));
                records.map(|record| record.granted).sum::<Tokens>()
                    + pool.free(request.policy, request.bucket, pool.raft_time())
            };
            let counted = tokens_with(request.returned) - tokens_with(Tokens::ZERO);
            (counted > kept).then(|| {
                let (counted, kept) = (show(counted), show(kept));
                format!("S7: the pool takes back {counted} of a lease that has ended with {kept} kept")
            })
        })
    }
}
