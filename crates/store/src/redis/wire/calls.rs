//! Builds the names of one shard's Redis keys, and encodes the script calls on them. The module `batch`
//! encodes the calls that decide requests.
//!
//! A *shard* is a single Redis server, or one of the hash slots that hold the buckets in a Redis Cluster. The
//! *meta key* records which daemon owns the buckets. A *dataset* is the store's data since it was last empty,
//! and a *session* is one daemon's exclusive use of it. A *replica* is a further daemon of the region. It has
//! no session, and names its *edition* (its version of the policies) instead.

use super::encoding::{doubles, exact, exact_u64, put, put_allowance, put_shape};
use crate::link::CustomersPart;
use crate::redis::checkpoint::ClockCheckpoint;
use crate::redis::clock::TimeRange;
use crate::redis::placement::Placement;
use crate::redis::scripts::ScriptCall;
use crate::redis::timeouts::META_TTL;
use crate::resend::PrepareAgain;
use crate::{Install, KeptLease, Prepare};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use fred::types::Key;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::{AbsentBucket, BucketId, LeaseEnd, Liveness, ReserveShape, ShrinkTarget};
use quorate_quota::counted::{Allowance, CountKind};

/// The number of characters in a key that identify the dataset.
const DATASET_CHARS: usize = 6;
/// The number of characters in a key that identify the bucket.
const BUCKET_CHARS: usize = 22;

/// The prefix of a shard's keys. It starts with the format version, so a daemon with another format sees a
/// store that has lost its data.
#[derive(Clone, Debug)]
pub(in crate::redis) struct KeyPrefix {
    /// The prefix of all the region's keys.
    root: String,
    /// `root`, followed on a Redis Cluster by the shard's hash tag.
    base: String,
}

impl KeyPrefix {
    /// `tag` is the shard's hash tag in a Redis Cluster.
    pub fn new(cluster: &str, region: &str, tag: Option<u16>) -> Self {
        let root = format!("q2:{cluster}:{region}:");
        let base = tag.map_or_else(|| root.clone(), |tag| format!("{root}{{{tag}}}:"));
        Self { root, base }
    }

    pub fn is_standalone(&self) -> bool {
        self.root.split(':').nth(2) == Some(crate::redis::config::STANDALONE_REGION)
    }

    /// Whether the key belongs to this region, in any session or dataset.
    pub fn is_ours(&self, key: &[u8]) -> bool {
        key.starts_with(self.root.as_bytes())
    }

    /// The scratch keys of `probe.lua`.
    pub fn probes(&self) -> Vec<Key> {
        ["a", "b"].map(|name| Key::from(format!("{}probe-{name}", self.base))).into()
    }

    /// The key of the policies that the region's main daemon publishes for its replicas.
    pub fn edition(&self) -> Key {
        Key::from(format!("{}terms", self.base))
    }

    /// The key of the news for replicas that changes more often than the policies.
    pub fn bulletin(&self) -> Key {
        Key::from(format!("{}bulletin", self.base))
    }

    /// The key of one part of the customer table for replicas. It is the same in all datasets.
    pub fn customers_part(&self, part: CustomersPart) -> Key {
        Key::from(match part {
            CustomersPart::Index => format!("{}customers", self.base),
            CustomersPart::Piece(number) => format!("{}customers:{number}", self.base),
        })
    }

    /// The key of the record that says to which data folder (installation) this Redis belongs.
    pub(super) fn installation(&self) -> Key {
        Key::from(format!("{}installation", self.base))
    }

    /// The meta key, which records the owner of the buckets.
    pub fn meta(&self) -> Key {
        Key::from(format!("{}meta", self.base))
    }

    fn meta_by_customer(&self) -> Key {
        Key::from(format!("{}meta-by-customer", self.base))
    }

    /// The names that the meta key can have. On a Redis Cluster, its name shows how buckets are assigned to
    /// shards: see `placement.lua`.
    pub fn metas(&self) -> Vec<Key> {
        let is_in_cluster = self.base != self.root;
        std::iter::once(self.meta()).chain(is_in_cluster.then(|| self.meta_by_customer())).collect()
    }
}

/// Whether a heartbeat marks the dataset so that absent buckets count as full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::redis) enum DatasetMark {
    Unchanged,
    /// See [`DatasetOrigin::full`](quorate_quota::bucket::DatasetOrigin::full).
    Full,
}

/// Builds the keys and script calls of one session on one shard.
#[derive(Clone, Debug)]
pub(in crate::redis) struct SessionKeys {
    /// The dataset's id.
    pub dataset_id: u64,
    pub placement: Placement,
    pub(super) meta: Key,
    /// If buckets are assigned to shards by customer, the meta key has another name. This is then its usual
    /// name, which holds a placeholder. See `placement.lua`.
    barrier: Option<Key>,
    /// The first argument of each call: the session and the dataset.
    pub(super) session_arg: Bytes,
    /// The prefix of all bucket keys in this dataset.
    pub prefix: String,
}

impl SessionKeys {
    pub fn new(prefix: &KeyPrefix, session: u64, dataset_id: u64) -> Self {
        let mut session_arg = Vec::with_capacity(16);
        put(&mut session_arg, exact_u64(session));
        put(&mut session_arg, exact_u64(dataset_id));
        // 36 of the id's 52 random bits suffice to avoid a collision with an earlier dataset.
        let mark =
            URL_SAFE_NO_PAD.encode(dataset_id.to_le_bytes()).chars().take(DATASET_CHARS).collect::<String>();
        Self {
            dataset_id,
            placement: Placement::ByBucket,
            meta: prefix.meta(),
            barrier: None,
            session_arg: session_arg.into(),
            prefix: format!("{}{mark}", prefix.base),
        }
    }

    /// These keys, adjusted for a dataset with this `placement`.
    pub fn placed(self, prefix: &KeyPrefix, placement: Placement) -> Self {
        let (meta, barrier) = match placement {
            Placement::ByBucket => (prefix.meta(), None),
            Placement::ByCustomer => (prefix.meta_by_customer(), Some(prefix.meta())),
        };
        Self { placement, meta, barrier, ..self }
    }

    /// A dataset's keys, for use outside a session. Calls built with them can read, and a replica can charge
    /// with [`Self::under_edition`].
    pub fn without_session(prefix: &KeyPrefix, dataset_id: u64) -> Self {
        Self::new(prefix, 0, dataset_id)
    }

    /// A `SCAN` pattern for the keys of the shard's usage counts, whichever dataset they belong to.
    pub fn counts_of_any_dataset(&self) -> String {
        let base = &self.prefix[..self.prefix.len() - DATASET_CHARS];
        format!("{base}{}u", "?".repeat(DATASET_CHARS + BUCKET_CHARS))
    }

    /// A `SCAN` pattern for the keys of the dataset's buckets. Key prefixes never contain wildcards.
    pub fn bucket_pattern(&self) -> String {
        format!("{}{}", self.prefix, "?".repeat(BUCKET_CHARS))
    }

    /// Matches the keys of the dataset's counts of usage, for `SCAN`.
    pub fn usage_pattern(&self) -> String {
        self.bucket_pattern() + "u"
    }

    /// The first argument of a replica's call, which names its edition instead of a session.
    pub(super) fn under_edition(&self, edition: u64) -> Bytes {
        doubles(&[-exact_u64(edition), exact_u64(self.dataset_id)])
    }

    /// A bucket's key: `q2:<cluster>:<region>:`, then 6 characters for the dataset and 22 for the bucket, in
    /// URL-safe base64 (RFC 4648, section 5).
    ///
    /// A dataset therefore never reads the keys of an earlier one. Keys are short because they take more
    /// memory than their values.
    pub fn bucket(&self, id: &BucketId) -> Key {
        self.suffixed(id, "")
    }

    /// The key of the region's lease on a concurrency limit.
    pub fn permit_lease(&self, id: &BucketId) -> Key {
        self.suffixed(id, "s")
    }

    pub(super) fn suffixed(&self, id: &BucketId, suffix: &str) -> Key {
        Key::from(self.joined(&[*id], suffix))
    }

    /// The key of each bucket in `ids`, followed by `suffix`. The keys share one allocation.
    pub(super) fn all_suffixed(&self, ids: &[BucketId], suffix: &str) -> impl Iterator<Item = Key> + use<> {
        let (mut joined, length) =
            (self.joined(ids, suffix), self.prefix.len() + BUCKET_CHARS + suffix.len());
        (0..ids.len()).map(move |_| Key::from(joined.split_to(length)))
    }

    fn joined(&self, ids: &[BucketId], suffix: &str) -> Bytes {
        // `Bytes` allocates again for a vector with spare capacity.
        let mut keys = Vec::with_capacity(ids.len() * (self.prefix.len() + BUCKET_CHARS + suffix.len()));
        let mut name = [0; BUCKET_CHARS];
        for id in ids {
            let written = URL_SAFE_NO_PAD.encode_slice(id.0, &mut name);
            debug_assert_eq!(written, Ok(BUCKET_CHARS));
            keys.extend_from_slice(self.prefix.as_bytes());
            keys.extend_from_slice(&name);
            keys.extend_from_slice(suffix.as_bytes());
        }
        keys.into()
    }

    /// A key that never exists. While its slot migrates, Redis Cluster refuses any command that names it.
    pub fn absent(&self) -> Key {
        Key::from(format!("{}absent", self.prefix))
    }

    /// Encodes a call of `heartbeat.lua`. With a `ttl` of zero it only reads. Without a clock `checkpoint`
    /// the stored one stays. The answer lists the replicas that have been silent for `silence`, unless that
    /// is zero.
    pub fn heartbeat(
        &self,
        ttl: Micros,
        silence: Micros,
        mark: DatasetMark,
        checkpoint: Option<ClockCheckpoint>,
    ) -> ScriptCall {
        let flag = Bytes::from_static(match mark {
            DatasetMark::Unchanged => b"0",
            DatasetMark::Full => b"1",
        });
        let checkpoint = checkpoint.map_or_else(Vec::new, |checkpoint| checkpoint.encode()).into();
        ScriptCall {
            keys: [self.meta.clone(), self.term(), self.membership(), self.absent()]
                .into_iter()
                .chain(self.barrier.clone())
                .collect(),
            args: vec![self.session_arg.clone(), doubles(&[ttl.0, silence.0]), flag, checkpoint],
        }
    }

    /// Encodes a call of `renew.lua`. The `liveness` (the deadline of the region's leases) is on the shard's
    /// clock.
    pub fn renew(
        &self,
        (time_range, checkpoint): (TimeRange, ClockCheckpoint),
        liveness: Option<Liveness>,
    ) -> ScriptCall {
        let liveness = liveness.map(|live| {
            let first_kept_incarnation = live.first_kept_incarnation.map_or(0, |first| first.number().into());
            doubles(&[live.incarnation.number().into(), live.until.0, first_kept_incarnation])
        });
        let mut call = self.call_on_keys(time_range, Vec::new(), liveness.unwrap_or_default().into());
        call.args.extend([doubles(&[META_TTL.0]), checkpoint.encode().into()]);
        call
    }

    pub(super) fn call(
        &self,
        time_range: TimeRange,
        keys: Vec<Key>,
        shapes: Vec<u8>,
        rest: Vec<u8>,
    ) -> ScriptCall {
        let args = vec![
            self.session_arg.clone(),
            doubles(&[time_range.0.0, time_range.1.0]),
            Bytes::from(shapes),
            Bytes::from(rest),
        ];
        ScriptCall { keys, args }
    }

    pub fn contains(&self, time_range: TimeRange, buckets: &[BucketId]) -> ScriptCall {
        let keys =
            buckets.iter().map(|id| self.bucket(id)).chain([self.receipt_tally(), self.report_id_tally()]);
        self.call_on_keys(time_range, keys.collect(), Vec::new())
    }

    /// Encodes a call on the meta key and these `keys`, for a script that needs no rates or capacities of
    /// buckets.
    pub fn call_on_keys(&self, time_range: TimeRange, mut keys: Vec<Key>, rest: Vec<u8>) -> ScriptCall {
        keys.insert(0, self.meta.clone());
        self.call(time_range, keys, Vec::new(), rest)
    }

    pub fn prepare(&self, time_range: TimeRange, prepares: &[Prepare]) -> ScriptCall {
        let (mut keys, mut shapes, mut rest) = (vec![self.meta.clone()], Vec::new(), Vec::new());
        for prepare in prepares {
            keys.push(self.bucket(&prepare.bucket));
            put_shape(&mut shapes, prepare.shape, prepare.initial);
            put(&mut rest, exact_u64(prepare.seq));
            keep_on_wire(prepare.keep).into_iter().for_each(|number| put(&mut rest, number));
        }
        self.call(time_range, keys, shapes, rest)
    }

    /// Encodes a call that shrinks leases. Either all `prepares` must be for concurrency limits, or none.
    pub fn prepare_any(&self, time_range: TimeRange, prepares: &[Prepare]) -> ScriptCall {
        let encode = if prepares.iter().any(Prepare::is_concurrency_limit) {
            Self::prepare_permits
        } else {
            Self::prepare
        };
        encode(self, time_range, prepares)
    }

    pub fn prepare_again(&self, time_range: TimeRange, again: &[PrepareAgain]) -> ScriptCall {
        let prepares = Vec::from_iter(again.iter().map(|again| again.prepare));
        let mut call = self.prepare_any(time_range, &prepares);
        call.args.push(doubles(&Vec::from_iter(again.iter().map(|again| again.answered.0))));
        call
    }

    pub fn install(&self, time_range: TimeRange, installs: &[Install]) -> ScriptCall {
        let (mut keys, mut shapes, mut rest) = (vec![self.meta.clone()], Vec::new(), Vec::new());
        for install in installs {
            keys.push(self.bucket(&install.bucket));
            put_shape(&mut shapes, install.shape, install.initial);
            let lease = &install.lease;
            for number in [exact_u64(lease.seq), i64::from(lease.push)] {
                put(&mut rest, number);
            }
            // A quota's lease is negative if the region has returned part of its own reserve to the pool.
            let burst = if lease.end == LeaseEnd::WithWindow { lease.burst.0 } else { exact(lease.burst.0) };
            for amount in [exact(lease.granted.0), burst, exact(lease.rate.0), exact(lease.end.deadline().0)]
            {
                put(&mut rest, amount);
            }
            put(
                &mut rest,
                match lease.end {
                    LeaseEnd::WithLiveness(live) => live.incarnation.number().into(),
                    LeaseEnd::At(_) | LeaseEnd::WithWindow => 0,
                },
            );
            for amount in [lease.kept.burst.0, lease.kept.rate.0] {
                put(&mut rest, exact(amount));
            }
        }
        self.call(time_range, keys, shapes, rest)
    }

    /// Like [`Self::prepare`], for buckets with [`KeptLease::Permits`].
    pub fn prepare_permits(&self, time_range: TimeRange, prepares: &[Prepare]) -> ScriptCall {
        let mut rest = Vec::new();
        for prepare in prepares {
            put(&mut rest, exact_u64(prepare.seq));
            let [permits, ..] = keep_on_wire(prepare.keep);
            put(&mut rest, permits);
        }
        let buckets =
            prepares.iter().map(|prepare| (prepare.bucket, prepare.allowance().unwrap_or_default()));
        self.call_on_permits(time_range, buckets.collect(), rest)
    }

    /// Like [`Self::install`], for buckets with [`Install::permits`].
    pub fn install_permits(&self, time_range: TimeRange, installs: &[Install]) -> ScriptCall {
        let mut rest = Vec::new();
        for Install { lease, .. } in installs {
            for number in [exact_u64(lease.seq), i64::from(lease.push)] {
                put(&mut rest, number);
            }
            for amount in [lease.burst.0, lease.rate.0, lease.end.deadline().0] {
                put(&mut rest, exact(amount));
            }
        }
        let buckets = installs.iter().map(|install| (install.bucket, install.permits.unwrap_or_default()));
        self.call_on_permits(time_range, buckets.collect(), rest)
    }

    fn call_on_permits(
        &self,
        time_range: TimeRange,
        buckets: Vec<(BucketId, Allowance)>,
        rest: Vec<u8>,
    ) -> ScriptCall {
        let leases = buckets.iter().map(|(id, _)| self.permit_lease(id));
        let keys = std::iter::once(self.meta.clone()).chain(leases);
        let keys = keys.chain(buckets.iter().map(|(id, _)| self.bucket(id)));
        let (mut shapes, mut allowances) = (Vec::new(), Vec::new());
        for (_, allowance) in &buckets {
            put_shape(&mut shapes, ReserveShape::default(), AbsentBucket::Full);
            put_allowance(&mut allowances, CountKind::Permits, allowance);
        }
        let mut call = self.call(time_range, keys.collect(), shapes, rest);
        call.args.push(allowances.into());
        call
    }
}

/// Encodes how much of its lease a bucket keeps, as `prepare.lua` describes. `prepare_permits.lua` takes only
/// the first number.
fn keep_on_wire(keep: KeptLease) -> [i64; 5] {
    match keep {
        KeptLease::Lease(ShrinkTarget { burst, rate, tokens, keeps_empty_burst, kept }) => {
            let tokens = if keeps_empty_burst { -1 - exact(tokens.0) } else { exact(tokens.0) };
            [exact(burst.0), exact(rate.0), tokens, exact(kept.burst.0), exact(kept.rate.0)]
        }
        KeptLease::Allotment { tokens, counted } => [counted.0, -1, exact(tokens.0), 0, 0],
        KeptLease::Permits { permits, .. } => [exact(permits.0), 0, 0, 0, 0],
    }
}

/// The arguments of `attach.lua`, which describes them.
#[derive(Clone, Debug)]
pub(in crate::redis) struct AttachCall<'a> {
    pub last_session: u64,
    pub new_session: u64,
    pub new_dataset_id: u64,
    pub run_id: &'a str,
    pub replication: &'a str,
    pub replication_may_change: bool,
    pub lost: bool,
    pub yields_to_owner: bool,
    pub alive_within: Micros,
    pub ttl: Micros,
    pub grace: Micros,
    pub may_not_start_data: bool,
    pub new_placement: Placement,
}

impl AttachCall<'_> {
    pub fn call(&self, prefix: &KeyPrefix) -> ScriptCall {
        let flag = |on| Bytes::from_static(if on { b"1" } else { b"0" });
        let args = vec![
            doubles(&[
                exact_u64(self.last_session),
                exact_u64(self.new_session),
                exact_u64(self.new_dataset_id),
            ]),
            Bytes::copy_from_slice(self.run_id.as_bytes()),
            Bytes::copy_from_slice(self.replication.as_bytes()),
            flag(self.replication_may_change),
            flag(self.lost),
            flag(self.yields_to_owner),
            doubles(&[self.alive_within.0, self.ttl.0, self.grace.0]),
            flag(self.may_not_start_data),
            flag(self.new_placement == Placement::ByCustomer),
        ];
        ScriptCall { keys: prefix.metas(), args }
    }
}
