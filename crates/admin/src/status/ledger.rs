//! Converts the pool's ledgers and leases into the admin API's types. A *ledger* records which region leases
//! which part of one bucket's pool.

use quorate_pool::{LeaseRecord, LedgerBalance, Pool, RegionId};
use quorate_quota::amount::{Micros, Scale, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::policy::RegionName;
use quorate_server::state::{LeaseState, LeasedState, LedgerState, WindowState};

/// The pool, with an estimate of the current Raft time. That time decides which leases have expired.
pub struct PoolAtTime<'a> {
    pub pool: &'a Pool,
    /// This daemon's region, where the caller needs that region's own leases.
    pub me: Option<RegionId>,
    pub raft_time: Micros,
}

impl PoolAtTime<'_> {
    fn record(&self, bucket: BucketId, region: RegionId) -> Option<&LeaseRecord> {
        self.pool
            .record(bucket, region)
            .filter(|r| r.state.live && self.pool.cluster().lease_end(r) > self.raft_time)
    }

    fn scale(&self, bucket: BucketId) -> Scale {
        self.pool.ledgers().policy_of(bucket).map(|policy| self.pool.scale(policy)).unwrap_or_default()
    }

    pub fn lease(&self, bucket: BucketId, region: RegionId) -> Option<LeaseState> {
        let Some(record) = self.record(bucket, region) else {
            return self.lease_kept_in_partition(bucket, region);
        };
        let mut left = self.pool.cluster().lease_end(record) - self.raft_time;
        let (rate, mut burst) = record.offer();
        if record.is_allotment() {
            burst = record.unspent();
            // An allotment (the lease of a quota) lasts until its window ends.
            let window = self.pool.ledgers().window(bucket).unwrap_or_default();
            left = window.end - self.pool.cluster().time(self.raft_time).unwrap_or(window.start);
        }
        Some(LeaseState {
            burst: self.scale(bucket).shown(burst).0,
            rate: rate.0,
            left_ms: u64::try_from(left.ceil_millis()).unwrap_or(0),
        })
    }

    /// The part of an ended lease that a cut-off region keeps under `on_partition: keep`.
    fn lease_kept_in_partition(&self, bucket: BucketId, region: RegionId) -> Option<LeaseState> {
        let record = self.pool.record(bucket, region)?;
        let left_ms =
            u64::try_from((self.pool.cluster().kept_end(record)? - self.raft_time).ceil_millis()).ok()?;
        Some(LeaseState {
            burst: self.scale(bucket).shown(record.kept.burst).0,
            rate: record.kept.rate.0,
            left_ms,
        })
    }

    /// The demand in this region's last lease request, in whole tokens per second.
    pub fn demand(&self, bucket: BucketId) -> u64 {
        let record = self.me.and_then(|me| self.record(bucket, me));
        record.map_or(0, |r| u64::try_from(self.scale(bucket).count(Tokens(r.demand.0))).unwrap_or(0))
    }
}

pub fn ledger_state(balance: &LedgerBalance, regions: &[RegionName]) -> LedgerState {
    let lent = regions.iter().zip(&balance.leased).map(|(region, (rate, burst))| LeasedState {
        region: region.to_string(),
        rate: rate.0,
        burst: burst.0,
    });
    LedgerState {
        whole_rate: balance.whole.0.0,
        whole_burst: balance.whole.1.0,
        reserved_rate: balance.reserved.0.0,
        reserved_burst: balance.reserved.1.0,
        free_rate: balance.free.0.0,
        free_burst: balance.free.1.0,
        lent: lent.collect(),
        frozen: balance.frozen,
        added: balance.added.0,
    }
}

pub fn window_state(window: Window) -> WindowState {
    let ms = |time: Micros| u64::try_from(time.ceil_millis()).unwrap_or(0);
    WindowState { began_ms: ms(window.start), ends_ms: ms(window.end) }
}
