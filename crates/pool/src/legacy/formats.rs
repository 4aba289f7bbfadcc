//! The layouts of the pool in older snapshot formats.
//!
//! | format | adds |
//! | --- | --- |
//! | 4 | (the oldest supported format) |
//! | 5 | witnesses and the feature level |
//! | 7 | reserve loans |
//! | 8 | former permit lifetimes |
//! | 9 | store identities, corrections, the audit trail, time zones, gateways |
//! | 10 | liveness, leases that stay, standing allotments, changed quotas' holdings, the regions' lead, customers, usage, what was lost and given back |
//! | 11 | kept parts, lost allotments, schedules; from here on part by part |
//! | 12 | customers' former terms |
//! | 13 | gaps that name their policies; jumps and set-backs of cluster time |
//! | 14 | what balances buckets' books, advances of credit, and pauses; this is [`Pool`] itself |
//!
//! Postcard writes fields in order and without framing, so nested structs and tuples encode like their
//! flattened fields.

use super::loans::Loans;
use super::peaks::Peaks;
use crate::Pool;
use crate::books::Books;
use crate::calendars::LateRegions;
use crate::cluster::Cluster;
use crate::cluster_time::{Lead, WallClocks};
use crate::corrections::Corrections;
use crate::customers::Customers;
use crate::datasets::{DatasetNotes, Datasets};
use crate::entry::{GatewayConfig, LendReserve, RegionId, SERVES_THROUGH_FAULTS};
use crate::former_terms::FormerTerms;
use crate::former_ttls::FormerTtls;
use crate::gaps::UsageGaps;
use crate::given_back::GivenBack;
use crate::layouts::PolicyLayouts;
use crate::ledger_map::LedgerMap;
use crate::ledgers::Ledgers;
use crate::legacy::caps::{Caps, WindowCaps};
use crate::limits::Limits;
use crate::liveness::Life;
use crate::members::{MemberState, Members};
use crate::policies::Policies;
use crate::resets::Resets;
use crate::restore::Restore;
use crate::retired::Retired;
use crate::set_backs::SetBacks;
use crate::standing::StandingV10;
use crate::trail::Trail;
use crate::usage::Usage;
use crate::windows::LedgerWindow;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::RegionName;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The fields that follow the members in every format.
#[derive(Debug, Deserialize)]
struct CommonFields {
    raft_time: Micros,
    term: u64,
    policies: Policies,
    buckets: LedgerMap,
    evict_after: Option<BucketId>,
    resets: Resets,
    clocks: WallClocks,
    windows: BTreeMap<BucketId, LedgerWindow>,
    caps: WindowCaps,
}

/// [`Members`] in snapshot format 4, which has no witnesses.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct MembersV4 {
    names: Vec<RegionName>,
    states: Vec<MemberState>,
    next_node: u64,
}

impl From<MembersV4> for Members {
    fn from(v4: MembersV4) -> Self {
        let MembersV4 { names, states, next_node } = v4;
        Self { names, states, next_node, witnesses: BTreeSet::new() }
    }
}

impl From<Members> for MembersV4 {
    /// The caller must ensure that there are no witnesses.
    fn from(members: Members) -> Self {
        let Members { names, states, next_node, witnesses: _ } = members;
        Self { names, states, next_node }
    }
}

/// Snapshot format 4.
#[derive(Debug, Deserialize)]
pub struct PoolV4 {
    members: MembersV4,
    common: CommonFields,
}

impl PoolV4 {
    /// The pool in this format, or `None` above feature level 1.
    #[must_use]
    pub fn downgrade(pool: &Pool) -> Option<impl Serialize + '_> {
        (pool.cluster.feature_level() == 1)
            .then(|| (MembersV4::from(pool.cluster.members.clone()), pool.common_fields()))
    }
}

impl From<PoolV4> for Pool {
    fn from(PoolV4 { members, common }: PoolV4) -> Self {
        PoolV5 { members: members.into(), common, feature_level: 0 }.into()
    }
}

/// Snapshot format 5.
#[derive(Debug, Deserialize)]
pub struct PoolV5 {
    members: Members,
    common: CommonFields,
    feature_level: u32,
}

impl PoolV5 {
    /// The pool in this format, or `None` if its feature level allows loans.
    #[must_use]
    pub fn downgrade(pool: &Pool) -> Option<impl Serialize + '_> {
        (pool.cluster.feature_level() < LendReserve::FEATURE_LEVEL).then(|| pool.v5_fields())
    }
}

impl From<PoolV5> for Pool {
    fn from(PoolV5 { members, common, feature_level }: PoolV5) -> Self {
        let CommonFields { raft_time, term, policies, buckets, evict_after, resets, clocks, windows, caps } =
            common;
        Pool {
            cluster: Cluster { members, raft_time, term, feature_level, clocks, ..Cluster::default() },
            limits: Limits { policies, caps: Caps { windows: caps, ..Caps::default() }, ..Limits::default() },
            ledgers: Ledgers { buckets, windows, evict_after, resets, ..Ledgers::default() },
            ..Pool::default()
        }
    }
}

/// Snapshot format 7.
#[derive(Debug, Deserialize)]
pub struct PoolV7 {
    v5: PoolV5,
    loans: Loans,
}

impl PoolV7 {
    /// The pool in this format, or `None` if it has state that only later formats hold.
    #[must_use]
    pub fn downgrade(pool: &Pool) -> Option<impl Serialize + '_> {
        (pool.limits.former_ttls == FormerTtls::default() && pool.fits_v8())
            .then(|| (pool.v5_fields(), &pool.limits.loans))
    }
}

impl From<PoolV7> for Pool {
    fn from(PoolV7 { v5, loans }: PoolV7) -> Self {
        let mut pool = Self::from(v5);
        pool.limits.loans = loans;
        pool
    }
}

/// Snapshot format 8.
#[derive(Debug, Deserialize)]
pub struct PoolV8 {
    v7: PoolV7,
    former_ttls: FormerTtls,
}

impl PoolV8 {
    /// The pool in this format, or `None` if it has state that only later formats hold.
    #[must_use]
    pub fn downgrade(pool: &Pool) -> Option<impl Serialize + '_> {
        pool.fits_v8().then(|| (pool.v5_fields(), &pool.limits.loans, &pool.limits.former_ttls))
    }
}

impl From<PoolV8> for Pool {
    fn from(PoolV8 { v7, former_ttls }: PoolV8) -> Self {
        let mut pool = Self::from(v7);
        pool.limits.former_ttls = former_ttls;
        pool
    }
}

/// Snapshot format 9.
#[derive(Debug, Deserialize)]
pub struct PoolV9 {
    v8: PoolV8,
    datasets: Datasets,
    corrections: Corrections,
    trail: Trail,
    late_regions: LateRegions,
    gateways: Vec<GatewayConfig>,
    never_pooled: BTreeSet<u32>,
}

impl PoolV9 {
    /// The pool in this format, or `None` if it has state that only later formats hold.
    #[must_use]
    pub fn downgrade(pool: &Pool) -> Option<impl Serialize + '_> {
        pool.fits_v9().then(|| pool.v9_fields())
    }
}

impl From<PoolV9> for Pool {
    fn from(v9: PoolV9) -> Self {
        let mut pool = Self::from(v9.v8);
        pool.cluster.datasets = v9.datasets;
        pool.limits.corrections = v9.corrections;
        pool.limits.late_regions = v9.late_regions;
        pool.limits.caps.never_pooled = v9.never_pooled;
        pool.trail = v9.trail;
        pool.gateways = v9.gateways;
        pool
    }
}

/// Snapshot format 10.
#[derive(Debug, Deserialize)]
pub struct PoolV10 {
    v9: PoolV9,
    peaks: Peaks,
    lives: BTreeMap<RegionId, Life>,
    standing: StandingV10,
    lead: Lead,
    customers: Customers,
    layouts: PolicyLayouts,
    usage: Usage,
    dataset_notes: DatasetNotes,
    given_back: GivenBack,
    retired: Retired,
    restored: BTreeSet<u32>,
}

impl PoolV10 {
    /// The pool in this format, or `None` from feature level 7 on. Below it, later fields stay empty.
    #[must_use]
    pub fn downgrade(pool: &Pool) -> Option<impl Serialize + '_> {
        let leases = (
            &pool.limits.caps.peaks,
            &pool.cluster.liveness.lives,
            pool.ledgers.standing.v10_fields(),
            &pool.cluster.lead,
        );
        let books = (
            &pool.limits.customers,
            &pool.limits.layouts,
            &pool.usage,
            &pool.cluster.dataset_notes,
            &pool.limits.given_back,
            &pool.limits.retired,
            &pool.limits.caps.restored,
        );
        (pool.cluster.feature_level() < SERVES_THROUGH_FAULTS).then(|| (pool.v9_fields(), leases, books))
    }
}

impl From<PoolV10> for Pool {
    fn from(v10: PoolV10) -> Self {
        let mut pool = Self::from(v10.v9);
        pool.cluster.liveness.lives = v10.lives;
        pool.cluster.lead = v10.lead;
        pool.cluster.dataset_notes = v10.dataset_notes;
        pool.limits.caps.peaks = v10.peaks;
        pool.limits.caps.restored = v10.restored;
        pool.limits.customers = v10.customers;
        pool.limits.layouts = v10.layouts;
        pool.limits.given_back = v10.given_back;
        pool.limits.retired = v10.retired;
        pool.ledgers.standing = v10.standing.into();
        pool.usage = v10.usage;
        pool
    }
}

/// Snapshot format 11.
#[derive(Debug, Deserialize)]
pub struct PoolV11 {
    cluster: Cluster,
    limits: Limits,
    ledgers: Ledgers,
    usage: Usage,
    trail: Trail,
    gateways: Vec<GatewayConfig>,
    restore: Option<Restore>,
}

impl PoolV11 {
    /// The pool in this format, or `None` from feature level 8 on.
    #[must_use]
    pub fn downgrade(pool: &Pool) -> Option<impl Serialize + '_> {
        let Pool { cluster, limits, ledgers, usage, trail, gateways, restore, former_terms, .. } = pool;
        (!former_terms.has_begun()).then_some((cluster, limits, ledgers, usage, trail, gateways, restore))
    }
}

impl From<PoolV11> for Pool {
    fn from(PoolV11 { cluster, limits, ledgers, usage, trail, gateways, restore }: PoolV11) -> Self {
        Self { cluster, limits, ledgers, usage, trail, gateways, restore, ..Self::default() }
    }
}

/// Snapshot format 12.
#[derive(Debug, Deserialize)]
pub struct PoolV12 {
    v11: PoolV11,
    former_terms: FormerTerms,
}

impl PoolV12 {
    /// The pool in this format, or `None` once it has what feature level 9 adds.
    #[must_use]
    pub fn downgrade(pool: &Pool) -> Option<impl Serialize + '_> {
        let fits = pool.gaps == UsageGaps::default() && pool.set_backs == SetBacks::default();
        (fits && pool.fits_v13()).then(|| pool.v12_fields())
    }
}

impl From<PoolV12> for Pool {
    fn from(PoolV12 { v11, former_terms }: PoolV12) -> Self {
        Self { former_terms, ..v11.into() }
    }
}

/// Snapshot format 13.
#[derive(Debug, Deserialize)]
pub struct PoolV13 {
    v12: PoolV12,
    gaps: UsageGaps,
    set_backs: SetBacks,
}

impl PoolV13 {
    /// The pool in this format, or `None` once it has what feature level 10 adds.
    #[must_use]
    pub fn downgrade(pool: &Pool) -> Option<impl Serialize + '_> {
        pool.fits_v13().then(|| pool.v13_fields())
    }
}

impl From<PoolV13> for Pool {
    fn from(PoolV13 { v12, gaps, set_backs }: PoolV13) -> Self {
        Self { gaps, set_backs, ..v12.into() }
    }
}

impl Pool {
    fn fits_v13(&self) -> bool {
        self.limits.books == Books::default()
            && self.advances.is_empty()
            && self.pauses == Default::default()
            && self.expiries == Default::default()
    }

    /// Serializes like [`PoolV13`].
    pub(crate) fn v13_fields(&self) -> impl Serialize + '_ {
        (self.v12_fields(), &self.gaps, &self.set_backs)
    }

    /// Serializes like [`PoolV12`].
    fn v12_fields(&self) -> impl Serialize + '_ {
        let Self { cluster, limits, ledgers, usage, trail, gateways, restore, former_terms, .. } = self;
        (cluster, limits, ledgers, usage, trail, gateways, restore, former_terms)
    }

    fn fits_v9(&self) -> bool {
        !self.cluster.leases_stay()
    }

    fn fits_v8(&self) -> bool {
        self.fits_v9()
            && self.cluster.datasets == Datasets::default()
            && self.limits.corrections == Corrections::default()
            && self.trail.oldest_version().is_none()
            && self.limits.caps.never_pooled.is_empty()
    }

    /// Serializes like [`PoolV9`].
    fn v9_fields(&self) -> impl Serialize + '_ {
        let Limits { corrections, late_regions, caps, .. } = &self.limits;
        let v8 = (self.v5_fields(), &self.limits.loans, &self.limits.former_ttls);
        (
            v8,
            &self.cluster.datasets,
            corrections,
            &self.trail,
            late_regions,
            &self.gateways,
            &caps.never_pooled,
        )
    }

    /// Serializes like [`PoolV5`].
    fn v5_fields(&self) -> impl Serialize + '_ {
        (&self.cluster.members, self.common_fields(), self.cluster.feature_level)
    }

    /// Serializes like [`CommonFields`].
    fn common_fields(&self) -> impl Serialize + '_ {
        let Cluster { raft_time, term, clocks, .. } = &self.cluster;
        let Limits { policies, caps, .. } = &self.limits;
        let Ledgers { buckets, evict_after, resets, windows, .. } = &self.ledgers;
        (raft_time, term, policies, buckets, evict_after, resets, clocks, windows, &caps.windows)
    }
}
