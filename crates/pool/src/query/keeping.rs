//! Decides the *kept part* of each lease: how much of it a region may go on using when it is cut off from the
//! Raft majority. The limit holds whatever is decided here.
//!
//! A region keeps nothing if its Redis could fail over unnoticed. The other regions still leave it its share.

mod shares;

use crate::Pool;
use crate::entry::{LEVEL_SAFE_DEFAULTS, LeaseRetention, RegionId};
use crate::members::MemberPhase;
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::{BucketId, RateAndBurst};
use quorate_quota::policy::{KEPT_PERCENT, OnPartition, Policy};
use shares::RegionKeptShare;

/// How a failover of a region's Redis would affect its kept parts: the parts of leases that it may go on
/// using in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failovers {
    /// The store has no failovers, or a failover ends the kept parts together with the leases.
    Harmless,
    /// The region's other daemons may go on using kept parts on the replaced Redis server. So nobody else can
    /// have those parts for half a minute.
    Strand,
    /// A failover could go unnoticed and bring back a lease that the region has returned. The region would
    /// then hold too much for an hour.
    Hidden,
}

impl Pool {
    /// How much of its lease the region should ask to keep in a partition: all that the other regions leave,
    /// but only its fair share while another region has too little.
    #[must_use]
    pub fn lease_retention(
        &self,
        policy: u32,
        bucket: BucketId,
        me: RegionId,
        failovers: Failovers,
    ) -> LeaseRetention {
        let LeaseRetention { own: room, all } = self.lease_retention_max(policy, bucket, me, failovers);
        let Some(burst) = self.fair_kept_share_if_contended((policy, bucket), me, all.burst) else {
            return LeaseRetention { own: room, all };
        };
        let own = room.at_most(RateAndBurst { rate: all.rate.mul_div(burst.0, all.burst.0), burst });
        // Lower `all` too, or the pool would raise the region's kept part again by whatever is left of it.
        LeaseRetention { own, all: all.less(room.less(own)) }
    }

    /// The most of its lease that the region may ask to keep in a partition. A region that is already cut off
    /// uses this, since no other region would get what it gave up.
    #[must_use]
    pub fn lease_retention_max(
        &self,
        policy: u32,
        bucket: BucketId,
        me: RegionId,
        failovers: Failovers,
    ) -> LeaseRetention {
        let Some(all) = self.retention_of_all_regions(policy, bucket, me, failovers) else {
            return LeaseRetention::default();
        };
        let records = self.ledgers.buckets.get(&bucket).into_iter().flat_map(|ledger| &ledger.records);
        let others = records.filter(|record| record.region != me);
        let own = others.fold(all, |left, other| left.less(other.kept.at_most(self.cluster.held(other))));
        LeaseRetention { own, all }
    }

    /// The region's fair share of `all`, the burst that all regions together may keep in a partition. `None`
    /// unless another region keeps less than its share.
    fn fair_kept_share_if_contended(
        &self,
        (policy, bucket): (u32, BucketId),
        me: RegionId,
        all: Tokens,
    ) -> Option<Tokens> {
        let (cluster, now) = (&self.cluster, self.cluster.raft_time);
        let ledger =
            self.ledgers.buckets.get(&bucket).filter(|l| l.records.len() > 1 && all.is_positive())?;
        let capacity = self.capacity(policy, bucket, now)?;
        let (heard, fixed): (Vec<_>, Vec<_>) = ledger.records.iter().partition(|record| {
            cluster.liveness.incarnation(record.region).is_some()
                && cluster.members.phase(record.region) == MemberPhase::Active
        });
        let fixed: Tokens = fixed.iter().map(|record| record.kept.at_most(cluster.held(record)).burst).sum();
        let mut shares: Vec<_> = heard
            .iter()
            .map(|record| RegionKeptShare::of(&capacity, record, cluster.held(record).burst, now))
            .collect();
        shares::divide((all - fixed).or_zero(), &mut shares);
        let all = || heard.iter().map(|record| record.region).zip(&shares);
        let (_, own) = all().find(|(region, _)| *region == me)?;
        all().any(|(region, share)| region != me && share.is_short()).then_some(own.due)
    }

    /// Whether regions size their leases so as to go on serving in a partition (`on_partition: keep`). If
    /// only one region serves, it keeps its lease by default too. But it sizes the lease for data loss unless
    /// the policy says `keep`.
    #[must_use]
    pub fn plans_to_keep(&self, policy: u32) -> bool {
        self.limits.policies.policy(policy).is_some_and(|policy| self.keeps_among_regions(policy))
    }

    fn keeps_among_regions(&self, policy: &Policy) -> bool {
        let has_default =
            || self.cluster.feature_level() >= LEVEL_SAFE_DEFAULTS && self.cluster.members.serving() > 1;
        policy.effective_on_partition() == OnPartition::Keep
            && (policy.on_partition.is_some() || has_default())
    }

    /// The rate and burst of a bucket that all regions together may keep in a partition. `None` if `me` may
    /// keep nothing.
    fn retention_of_all_regions(
        &self,
        policy: u32,
        bucket: BucketId,
        me: RegionId,
        failovers: Failovers,
    ) -> Option<RateAndBurst> {
        if self.cluster.members.phase(me) != MemberPhase::Active {
            return None;
        }
        let slot = self.limits.policies.slot(policy).filter(|slot| slot.has_liveness_leases())?;
        let percent = self.kept_percent(slot.policy()?, failovers)?;
        let (rate, burst) = self.capacity(policy, bucket, self.cluster.raft_time)?.settled();
        Some(RateAndBurst { rate: rate.or_zero().percent(percent), burst: burst.or_zero().percent(percent) })
    }

    /// The percentage of a bucket's pool that all regions together may keep in a partition. `None` if they
    /// keep nothing.
    pub(crate) fn kept_percent(&self, policy: &Policy, failovers: Failovers) -> Option<i64> {
        let is_alone = self.cluster.members.serving() == 1;
        Some(match (policy.on_partition, failovers) {
            (_, Failovers::Hidden) => return None,
            // By default, a failover must not leave a busy tenant with nothing.
            (None, Failovers::Strand) if is_alone => 50,
            (None | Some(OnPartition::Keep), _) if is_alone => 100,
            _ if self.keeps_among_regions(policy) => KEPT_PERCENT,
            _ => return None,
        })
    }
}
