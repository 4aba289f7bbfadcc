//! The messages between a region's main daemon (the *member*) and its replicas, which travel through Redis.
//! Times are on the [`SharedClock`](quorate_store::link::SharedClock).
//!
//! A reader ignores bytes behind the fields that it knows, so a later version may append to a message. Any
//! other change needs a new [`FORMAT`].

use super::customers::RecentCustomerChanges;
use super::edition::CustomerChangesSinceEdition;
use bytes::Bytes;
use quorate_limiter::bucket_denials::{BucketDenialCause, CauseCount};
use quorate_limiter::cluster_time::Anchors;
use quorate_limiter::demand::DemandSample;
use quorate_limiter::denial_log::{DenialHandover, HandoverDetails};
use quorate_limiter::faults::{FailOpens, Losses};
use quorate_limiter::meter::{Decisions, MeterReading};
use quorate_limiter::shares::{Overloads, ShareReport, Totals};
use quorate_pool::{Reach, ReachDetails, Resize, SlotProspect, Turn, Unleased};
use quorate_quota::amount::{Micros, Rate, Scale, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::lease_times::PUBLISH_EVERY;
use quorate_quota::pauses::{Pause, Pauses};
use quorate_store::WindowLossEvents;
use quorate_store::accounts::OpenRequest;
use quorate_store::resend::Answers;
use quorate_telemetry::metrics::{Outcomes, UnmatchedKind};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;

/// The first byte of every message.
const FORMAT: u8 = 1;
/// How often the member publishes, and how often a replica reads that and sends its status.
pub(super) const PUBLISH_PERIOD: Micros = PUBLISH_EVERY;
/// Replicas count as cut off once their member has not published for this long.
pub(super) const SILENT_AFTER: Micros = Micros::millis(1_500);

pub(super) fn encode(message: &impl Serialize) -> Bytes {
    // Encoding these types into a vector does not fail.
    postcard::to_extend(message, vec![FORMAT]).unwrap_or_default().into()
}

/// `None` if the bytes are empty, damaged or in another format.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes.strip_prefix(&[FORMAT])?).ok()
}

/// The member's state that changes often, published for its replicas about once a second. The policies are
/// published separately, as a numbered *edition*.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Bulletin {
    /// The policy version that the member has published last.
    pub version: u64,
    pub admin_url: String,
    /// The cluster time, once the member knows it.
    pub time: Option<Anchors>,
    /// The member's copy of the pool is stale.
    pub is_partitioned: bool,
    pub lease_latency: Micros,
    /// How many live replicas the region has.
    pub replicas: u32,
    pub new_buckets: NewBuckets,
    pub debts: Vec<Debt>,
    #[serde(deserialize_with = "if_present")]
    pub quickest_lease: Micros,
    /// Always empty. Like the unused flags, it keeps the encoding compatible with other releases, and with
    /// what they have left in Redis.
    #[serde(deserialize_with = "if_present")]
    pub unused: Vec<Tokens>,
    /// Changes to the customers in the older format. Filled only in a bulletin that an older release has left
    /// in Redis.
    #[serde(deserialize_with = "if_present")]
    pub customers: CustomerChangesSinceEdition,
    #[serde(deserialize_with = "if_present")]
    pub faults: KnownFaults,
    #[serde(deserialize_with = "if_present")]
    pub unused_flag: bool,
    /// The Raft log answers too late: see [`LoopProgress::is_slow`](quorate_leases::LoopProgress::is_slow).
    #[serde(deserialize_with = "if_present")]
    pub is_slow: bool,
    /// The latest changes to the customers. Set if the policies were published without the customers, and
    /// then used in place of `customers`.
    #[serde(deserialize_with = "if_present")]
    pub recent_customers: Option<RecentCustomerChanges>,
    #[serde(deserialize_with = "if_present")]
    pub second_unused_flag: bool,
    /// The member's memory for leases is full: see
    /// [`Faults::lacks_memory`](quorate_limiter::faults::Faults::lacks_memory).
    #[serde(deserialize_with = "if_present")]
    pub lacks_memory: bool,
    /// See [`NewBucketLimit::room_in`](quorate_limiter::new_buckets::NewBucketLimit::room_in).
    #[serde(deserialize_with = "if_present")]
    pub room_in: Option<Micros>,
    /// The buckets that callers have paused, without the key values of each pause.
    #[serde(deserialize_with = "if_present")]
    pub pauses: Pauses,
    /// The cluster's feature level lets the log track open estimates: costs that were charged in advance, and
    /// are settled later.
    #[serde(deserialize_with = "if_present")]
    pub holds_estimates: bool,
}

/// The part of the member's [`Faults`](quorate_limiter::faults::Faults) that replicas share.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct KnownFaults {
    pub is_cut_off: bool,
    pub losses: Losses,
    /// The operators' orders to fail open.
    pub openings: FailOpens,
}

/// Reads an appended field, which is missing from what an earlier release has left in Redis.
pub(super) fn if_present<'de, D: serde::Deserializer<'de>, T: Deserialize<'de> + Default>(
    input: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(input).unwrap_or_default())
}

/// The region's limits on new buckets, and their use.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct NewBuckets {
    pub per_second: u32,
    pub stored_max: u64,
    pub stored: u64,
    /// How many new buckets the callers of all daemons brought in the last second.
    pub wanted: u64,
}

impl NewBuckets {
    /// One daemon's part of the allowed rate of new buckets, if its callers brought `wanted` of them. Half of
    /// the rate is divided equally, and half by demand.
    pub fn share(&self, replicas: u32, wanted: u64) -> u32 {
        let rate = u64::from(self.per_second);
        let equal = rate / (u64::from(replicas) + 1);
        let by_demand =
            rate.saturating_mul(wanted.min(self.wanted)).checked_div(self.wanted).unwrap_or(equal);
        u32::try_from(equal.midpoint(by_demand)).unwrap_or(u32::MAX).max(1)
    }
}

/// Other regions' debt on one bucket (an [`UncoveredDebt`](quorate_pool::UncoveredDebt)), at the time of the
/// publication.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Debt {
    pub bucket: BucketId,
    pub tokens: Tokens,
    pub rate: Rate,
    pub lasts: Micros,
}

/// A message from a replica to the member.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ReplicaReport {
    pub from: u64,
    pub sent_at: Micros,
    pub demand: Vec<Demand>,
    /// The buckets, each with its policy's id, whose level in the pool the replica asks for.
    pub inquiries: Vec<(u32, BucketId)>,
    /// Asks the member to open its accounts of these `split` quotas' windows, so that the replica can spend
    /// from them.
    pub open: Vec<OpenRequest>,
    pub status: Option<ReplicaStatus>,
    /// The [name](quorate_limiter::demand::BucketDemand::name) of each bucket in `demand`.
    pub names: Vec<Option<BucketId>>,
    /// The `scale` and `past` of each request in `open`, which are serialized apart from it.
    pub windows: Vec<(Scale, WindowLossEvents)>,
    pub resizes: Vec<Resize>,
    pub denials: DenialHandover,
    /// Each policy's decisions since the last status, by policy id.
    pub outcomes: Vec<(u32, Outcomes)>,
    pub unmatched: Vec<UnmatchedKind>,
    /// Whether the replica holds usage that the store lacks. Sent with a status, while any policy records
    /// usage.
    pub usage: Option<UsageStatus>,
    pub shares: Vec<ShareReport>,
    /// The buckets that callers have newly paused, and that the member has not published yet.
    pub pauses: Vec<(BucketId, Pause)>,
    /// Further details of `denials`.
    pub particulars: HandoverDetails,
    /// The denials of buckets, by cause. A replica of 0.7.0 leaves this out.
    #[serde(deserialize_with = "if_present")]
    pub bucket_denials: Vec<(BucketDenialCause, CauseCount)>,
}

/// What a replica knows of usage that the log may lack.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct UsageStatus {
    /// The replica's id on the store's list of replicas that may hold unbilled usage.
    pub entry: u64,
    /// The replica has charges in memory that the store has not taken yet.
    pub has_backlog: bool,
    /// The last usage totals that the store answered to the replica, if the store has just lost its data.
    pub answers: Option<Answers>,
}

/// A replica's demand on one bucket since its last report.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Demand {
    pub policy: u32,
    pub bucket: BucketId,
    pub window: Option<Window>,
    pub sample: DemandSample,
    /// The last level that the replica saw, and when.
    pub level: (Tokens, Micros),
    /// The replica has requests that wait for a lease, so the member should reply with a [`LeaseOutcome`].
    pub awaits_outcome: bool,
}

/// A replica's periodic report on its health and traffic.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ReplicaStatus {
    pub name: String,
    pub version: String,
    pub is_ready: bool,
    /// The replica has stopped, and this is its last status.
    pub has_stopped: bool,
    pub policies_version: u64,
    pub uptime: Micros,
    /// The time since the previous status, which the following counts cover.
    pub span: Micros,
    /// Requests allowed and denied.
    pub requests: [u64; 2],
    pub new_buckets: u64,
    pub traffic: MeterReading,
    /// See [`MeterReading::decisions`].
    pub decisions: HashMap<u32, Decisions>,
}

/// A message from the member to one replica.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct NewsBatch {
    /// The member has published a change, so the replica should read it now.
    pub has_published: bool,
    pub buckets: Vec<BucketNews>,
    /// For each of `buckets`: the tokens that the region could get from the pool and other regions.
    pub reaches: Vec<Option<Reach>>,
    /// For each of `buckets`: the usage that the log has, apart from what this region's store has counted.
    pub used_elsewhere: Vec<i64>,
    /// For those `buckets` that are sliding limits: when slots are expected to become available.
    pub prospects: Vec<(BucketId, SlotProspect)>,
    /// For each of `buckets`: the region's turn at holding the whole bucket, if any ([`Reach::turn`]).
    pub turns: Vec<Option<Turn>>,
    /// The [`Reach::details`] of each of `buckets`.
    pub details: Vec<ReachDetails>,
    /// The [`ReachDetails::unseen_reserves`] of each of `buckets`.
    pub unseen_reserves: Vec<Tokens>,
    /// The [`Policy::moves`](quorate_quota::policy::Policy::moves) of each of `buckets`, as the pool has
    /// them.
    pub moves: Vec<Option<u32>>,
    /// The [`ReachDetails::unleased`] of each of `buckets`.
    pub unleased: Vec<Unleased>,
    /// The region's totals for each policy and bucket with `fair_by` that the replica has reported.
    pub totals: Vec<(u32, BucketId, Arc<Totals>)>,
    /// The [`UsageElsewhere::repaid`](quorate_limiter::remote_pool::UsageElsewhere::repaid) of each of
    /// `buckets`.
    pub repaid: Vec<i64>,
    /// The `held` and `settled` of `UsageElsewhere` for each of `buckets`. A member of 0.7.0 leaves this out.
    #[serde(deserialize_with = "if_present")]
    pub estimated: Vec<(i64, i64)>,
    /// The [`Totals::overloads`] of each of `totals`. A member of 0.7.0 leaves this out.
    #[serde(deserialize_with = "if_present")]
    pub overloads: Vec<Overloads>,
}

/// The member's reply to a replica about one bucket. [`BucketDemand`](quorate_limiter::demand::BucketDemand)
/// explains the fields.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct BucketNews {
    pub policy: u32,
    pub bucket: BucketId,
    pub pool_level: Tokens,
    pub incoming: Tokens,
    #[serde(rename = "is_partitioned")]
    pub is_blocked: bool,
    pub outcome: Option<LeaseOutcome>,
}

/// Whether the member's lease loop has got a lease for a replica's waiting requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LeaseOutcome {
    Installed,
    Nothing,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appended_fields_are_ignored_and_other_formats_are_refused() {
        let news = encode(&(NewsBatch { has_published: true, ..NewsBatch::default() }, "a later field"));
        assert!(decode::<NewsBatch>(&news).unwrap().has_published);
        assert!(decode::<NewsBatch>(&[&[FORMAT + 1], &news[1..]].concat()).is_none());
        assert!(decode::<NewsBatch>(&news[..2]).is_none());
        assert!(decode::<NewsBatch>(&[]).is_none());
    }

    #[test]
    fn the_shares_of_new_buckets_sum_to_the_rate_of_the_region() {
        for (wanted, shares) in [([0, 0, 0], [200, 200, 200]), ([9_000, 0, 0], [400, 100, 100])] {
            let region = NewBuckets { per_second: 600, wanted: wanted.iter().sum(), ..NewBuckets::default() };
            assert_eq!(wanted.map(|wanted| region.share(2, wanted)), shares);
        }
    }

    #[test]
    fn a_bulletin_without_its_last_fields_is_read() {
        let bytes = encode(&Bulletin { version: 7, quickest_lease: Micros(5), ..Bulletin::default() });
        let read = |bytes| decode::<Bulletin>(bytes).map(|read| (read.version, read.quickest_lease));
        assert_eq!(read(&bytes), Some((7, Micros(5))));
        let last_set = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        assert_eq!(read(&bytes[..last_set]), Some((7, Micros::ZERO)));
    }
}
