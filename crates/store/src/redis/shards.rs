//! Spreads the store's operations over the *shards* of a Redis Cluster: the hash slots that hold the buckets.
//!
//! A request whose keys all lie on one shard runs as one script, as on a single server. The module `across`
//! handles any other. A *lane* is the connection and request queue for one shard. The *placement* is the rule
//! that assigns buckets to shards. A *receipt* is the store's record of a request's idempotency id.

mod across;

use super::lane::Lane;
use super::placement::Placement;
use super::shard_clock::ShardClock;
use super::split::{by_shard, scatter};
use super::state::RedisState;
use super::wire::KeyCount;
use crate::{
    Charge, Install, KeptLease, Prepare, Prepared, ReceiptCustomer, Session, StoreError, Take, Taken,
};
use across::CrossShardTake;
use futures::future::{join_all, try_join_all};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::{BucketId, DatasetOrigin, Liveness};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// One handle's access to all shards. With a single server, the handle calls its only lane directly.
#[derive(Clone)]
pub(super) struct Shards {
    pub(super) state: Arc<RedisState>,
    /// The connection and request queue for each shard.
    pub(super) lanes: Arc<[Lane]>,
}

impl Shards {
    /// An estimate of Redis' clock, never ahead of it by more than the drift. Zero before the first reading.
    ///
    /// A Redis Cluster has several clocks, so its store time is the daemon's clock plus the first shard's
    /// initial offset.
    pub(super) fn now(&self) -> Micros {
        self.time_at(quorate_clock::now())
    }

    /// Like `now`, for the moment when the daemon's clock reads `now`.
    pub(super) fn time_at(&self, now: Micros) -> Micros {
        match &*self.lanes {
            [lane] => lane.shard.time_range(now, Duration::ZERO).map_or(Micros::ZERO, |(low, _)| low),
            _ => self.state.clock_offset().map_or(Micros::ZERO, |clock_offset| now + clock_offset),
        }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.lanes.first().map_or(Duration::ZERO, |lane| lane.shard.timeout)
    }

    /// When a shard's data began, in store time, and whether its absent buckets count as full. `None` while
    /// the daemon is not attached.
    pub(super) fn dataset_origin_of(&self, lane: &Lane) -> Option<DatasetOrigin> {
        let attached = lane.shard.attached.borrow().clone()?;
        let dataset_origin = attached.dataset_origin();
        if self.lanes.len() == 1 {
            return Some(dataset_origin);
        }
        let clock = ShardClock::of(&self.state, &lane.shard)?;
        Some(DatasetOrigin { start: clock.to_store_time(dataset_origin.start), ..dataset_origin })
    }

    fn placement(&self) -> Result<Placement, StoreError> {
        self.state.placement().ok_or(StoreError::Unavailable)
    }

    /// The placement by which to route `buckets`. With none to route, this works even without a session.
    pub(super) fn placement_for<T>(&self, buckets: &[T]) -> Result<Placement, StoreError> {
        if buckets.is_empty() { Ok(Placement::default()) } else { self.placement() }
    }

    pub(super) async fn take(&self, mut take: Take, until: Instant) -> Result<Taken, StoreError> {
        let placement = self.placement()?;
        let Some(shard) = only_shard(placement, &take) else {
            // Boxed, because it would enlarge the future of every request.
            return Box::pin(CrossShardTake::new(self.clone(), placement).take(take, until)).await;
        };
        if let Some(step) = &mut take.receipt {
            step.limits = self.state.receipt_room.on_shard(placement, shard, step.limits);
        }
        self.take_on((placement, shard), take, until).await
    }

    /// Charges a request on one shard, and converts its times to and from that shard's clock.
    async fn take_on(
        &self,
        (placement, shard): (Placement, usize),
        mut take: Take,
        until: Instant,
    ) -> Result<Taken, StoreError> {
        let (lane, clock) = self.lane(shard)?;
        clock.convert_times(&mut take);
        let began = lane.shard.attached.borrow().as_ref().map(|attached| attached.clock_offset);
        let began = began.ok_or(StoreError::Unavailable)?;
        let mut taken = lane.take(take, placement, until).await?;
        // One offset for the whole session preserves the intervals between answers.
        taken.now = taken.now - began + self.state.clock_offset().unwrap_or_default();
        Ok(taken)
    }

    pub(super) async fn contains(&self, buckets: &[BucketId]) -> Result<(u64, Vec<bool>), StoreError> {
        let (placement, mut contained) = (self.placement()?, vec![false; buckets.len()]);
        let mut servers: BTreeMap<String, KeyCount> = BTreeMap::new();
        let sent = self.lanes.iter().enumerate().map(|(shard, lane)| async move {
            let indexes: Vec<usize> = (0..buckets.len())
                .filter(|index| buckets.get(*index).is_some_and(|bucket| placement.shard_of(bucket) == shard))
                .collect();
            let on_shard: Vec<BucketId> =
                indexes.iter().filter_map(|index| buckets.get(*index).copied()).collect();
            let lane = lane.placed(placement);
            let server = lane.live().map(|live| live.attached.address.to_string());
            match (server, lane.contains(&on_shard).await) {
                (Ok(server), Ok(answer)) => Ok(Some((indexes, server, answer))),
                // A shard that was asked only for its number of keys must not fail a request on the others.
                _ if indexes.is_empty() && !buckets.is_empty() => Ok(None),
                (Err(error), _) | (_, Err(error)) => Err(error),
            }
        });
        for (indexes, server, (keys, on_shard)) in try_join_all(sent).await?.into_iter().flatten() {
            servers.entry(server).or_default().merge(keys);
            scatter(&mut contained, &indexes, &on_shard);
        }
        Ok((servers.into_values().map(KeyCount::without_receipts).sum(), contained))
    }

    pub(super) async fn prepare(
        &self,
        prepares: Vec<Prepare>,
    ) -> Result<(Micros, Vec<Prepared>), StoreError> {
        // Read the time before anything is sent, so that leases may count from it.
        let now = self.now();
        let mut merged = vec![Prepared::default(); prepares.len()];
        let placement = self.placement_for(&prepares)?;
        let by_shard = by_shard(placement, prepares, |prepare| &prepare.bucket);
        let prepared = by_shard.into_iter().map(|(shard, (indexes, mut prepares))| async move {
            let (lane, clock) = self.lane(shard)?;
            for prepare in &mut prepares {
                prepare.initial = clock.initial(prepare.initial);
                if let KeptLease::Permits { allowance, .. } = &mut prepare.keep {
                    *allowance = clock.allowance(*allowance);
                }
            }
            Ok::<_, StoreError>((indexes, lane.placed(placement).prepare(prepares).await?.1))
        });
        for (indexes, prepared) in try_join_all(prepared).await? {
            scatter(&mut merged, &indexes, &prepared);
        }
        Ok((now, merged))
    }

    pub(super) async fn install(&self, installs: Vec<Install>) -> Result<Vec<Tokens>, StoreError> {
        let mut merged = vec![Tokens::ZERO; installs.len()];
        let placement = self.placement_for(&installs)?;
        let by_shard = by_shard(placement, installs, |install| &install.bucket);
        let installed = by_shard.into_iter().map(|(shard, (indexes, mut installs))| async move {
            let (lane, clock) = self.lane(shard)?;
            for install in &mut installs {
                install.initial = clock.initial(install.initial);
                install.permits = install.permits.map(|allowance| clock.allowance(allowance));
                install.lease.end = install.lease.end.converted(|until| clock.earliest(until));
            }
            Ok::<_, StoreError>((indexes, lane.placed(placement).install(installs).await?))
        });
        for (indexes, levels) in try_join_all(installed).await? {
            scatter(&mut merged, &indexes, &levels);
        }
        Ok(merged)
    }

    pub(super) async fn renew(
        &self,
        session: Session,
        liveness: Option<Liveness>,
    ) -> Result<Micros, StoreError> {
        // Read the time before anything is sent, so that the next renewal may count from it.
        let now = self.now();
        liveness.into_iter().for_each(|liveness| self.state.set_liveness(session, liveness));
        let renewed = self.present().map(|(shard, _)| async move {
            let (lane, clock) = self.lane(shard)?;
            lane.renew(session, liveness.map(|liveness| clock.liveness(liveness))).await
        });
        // The other shards get the leases' new deadline even if one shard fails.
        join_all(renewed).await.into_iter().try_for_each(|renewed| renewed.map(drop))?;
        Ok(now)
    }

    /// The lanes of the shards that are not [down](RedisState::is_away), with their indexes. If all are down,
    /// returns all.
    pub(super) fn present(&self) -> impl Iterator<Item = (usize, &Lane)> + use<'_> {
        let all = self.lanes.iter().enumerate();
        let present = Vec::from_iter(all.clone().filter(|(_, lane)| !lane.shard.is_down()));
        if present.is_empty() { Vec::from_iter(all) } else { present }.into_iter()
    }

    fn lane(&self, shard: usize) -> Result<(&Lane, ShardClock), StoreError> {
        let lane = self.lanes.get(shard).ok_or(StoreError::Unavailable)?;
        let clock = ShardClock::of(&self.state, &lane.shard).ok_or(StoreError::Unavailable)?;
        Ok((lane, clock))
    }
}

/// The one shard that holds all of a request's limits, usage counts and receipt. `None` if the request spans
/// shards.
fn only_shard(placement: Placement, take: &Take) -> Option<usize> {
    let home = match take.receipt.as_deref() {
        None => None,
        Some(step)
            if placement == Placement::ByCustomer && matches!(step.home, ReceiptCustomer::Alone(_)) =>
        {
            Some(placement.shard_of_receipt(step))
        }
        // An earlier attempt with this id may have spanned shards and left a receipt on each, which one
        // script would miss.
        Some(_) => return None,
    };
    let buckets = take.charges.iter().map(Charge::bucket).chain(take.usage.iter().map(|usage| usage.bucket));
    let mut shards = home.into_iter().chain(buckets.map(|bucket| placement.shard_of(&bucket)));
    let first = shards.next()?;
    shards.all(|shard| shard == first).then_some(first)
}
