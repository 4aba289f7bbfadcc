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
//! | 11 | kept parts of leases, lost allotments, schedules; this is [`Pool`] itself |
//!
//! Postcard writes fields in order and without framing, so nested structs and tuples encode like their
//! flattened fields.

use super::Pool;
use super::calendars::LateRegions;
use super::cluster_time::Lead;
use super::corrections::Corrections;
use super::customers::Customers;
use super::datasets::{DatasetNotes, Datasets};
use super::entry::{GatewayConfig, LendReserve, SERVES_THROUGH_FAULTS};
use super::former_ttls::FormerTtls;
use super::given_back::GivenBack;
use super::layouts::PolicyLayouts;
use super::ledger_map::LedgerMap;
use super::legacy::loans::Loans;
use super::legacy::peaks::Peaks;
use super::liveness::Incarnations;
use super::members::{Members, MembersV4};
use super::policies::Policies;
use super::resets::Resets;
use super::retired::Retired;
use super::standing::StandingAllotments;
use super::trail::Trail;
use super::usage::Usage;
use super::windows::Windows;
use crate::quota::amount::Micros;
use crate::quota::bucket::BucketId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The fields that follow the members in every format.
#[derive(Debug, Deserialize)]
struct CommonFields {
    raft_time: Micros,
    term: u64,
    policies: Policies,
    buckets: LedgerMap,
    evict_after: Option<BucketId>,
    resets: Resets,
    windows: Windows,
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
        (pool.feature_level() == 1).then(|| (MembersV4::from(pool.members.clone()), pool.common_fields()))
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
        (pool.feature_level() < LendReserve::FEATURE_LEVEL).then(|| pool.v5_fields())
    }
}

impl From<PoolV5> for Pool {
    fn from(PoolV5 { members, common, feature_level }: PoolV5) -> Self {
        let CommonFields { raft_time, term, policies, buckets, evict_after, resets, windows } = common;
        Pool {
            members,
            raft_time,
            term,
            policies,
            buckets,
            evict_after,
            resets,
            windows,
            feature_level,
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
        (pool.former_ttls.is_empty() && pool.fits_v8()).then(|| (pool.v5_fields(), &pool.loans))
    }
}

impl From<PoolV7> for Pool {
    fn from(PoolV7 { v5, loans }: PoolV7) -> Self {
        Self { loans, ..Self::from(v5) }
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
        pool.fits_v8().then(|| (pool.v5_fields(), &pool.loans, &pool.former_ttls))
    }
}

impl From<PoolV8> for Pool {
    fn from(PoolV8 { v7, former_ttls }: PoolV8) -> Self {
        Self { former_ttls, ..Self::from(v7) }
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
    fn from(
        PoolV9 { v8, datasets, corrections, trail, late_regions, gateways, never_pooled }: PoolV9,
    ) -> Self {
        let v8 = Self::from(v8);
        Self { datasets, corrections, trail, late_regions, gateways, never_pooled, ..v8 }
    }
}

/// Snapshot format 10.
#[derive(Debug, Deserialize)]
pub struct PoolV10 {
    v9: PoolV9,
    peaks: Peaks,
    liveness: Incarnations,
    standing: StandingAllotments,
    lead: Lead,
    customers: Customers,
    layouts: PolicyLayouts,
    usage: Usage,
    dataset_notes: DatasetNotes,
    given_back: GivenBack,
    retired: Retired,
}

impl PoolV10 {
    /// The pool in this format, or `None` from feature level 7 on. Below it, later fields stay empty.
    #[must_use]
    pub fn downgrade(pool: &Pool) -> Option<impl Serialize + '_> {
        let leases = (&pool.peaks, pool.liveness.incarnations(), &pool.standing, &pool.lead);
        let books = (
            &pool.customers,
            &pool.layouts,
            &pool.usage,
            &pool.dataset_notes,
            &pool.given_back,
            &pool.retired,
        );
        (pool.feature_level() < SERVES_THROUGH_FAULTS).then(|| (pool.v9_fields(), leases, books))
    }
}

impl From<PoolV10> for Pool {
    fn from(v10: PoolV10) -> Self {
        Self {
            peaks: v10.peaks,
            liveness: v10.liveness.into(),
            standing: v10.standing,
            lead: v10.lead,
            customers: v10.customers,
            layouts: v10.layouts,
            usage: v10.usage,
            dataset_notes: v10.dataset_notes,
            given_back: v10.given_back,
            retired: v10.retired,
            ..Self::from(v10.v9)
        }
    }
}

impl Pool {
    fn fits_v9(&self) -> bool {
        !self.leases_stay()
    }

    fn fits_v8(&self) -> bool {
        self.fits_v9()
            && self.datasets.is_empty()
            && self.corrections.is_empty()
            && self.trail.oldest_version().is_none()
            && self.never_pooled.is_empty()
    }

    /// Serializes like [`PoolV9`].
    fn v9_fields(&self) -> impl Serialize + '_ {
        let Pool { datasets, corrections, trail, late_regions, gateways, never_pooled, .. } = self;
        let v8 = (self.v5_fields(), &self.loans, &self.former_ttls);
        (v8, datasets, corrections, trail, late_regions, gateways, never_pooled)
    }

    /// Serializes like [`PoolV5`].
    fn v5_fields(&self) -> impl Serialize + '_ {
        (&self.members, self.common_fields(), self.feature_level)
    }

    /// Serializes like [`CommonFields`].
    fn common_fields(&self) -> impl Serialize + '_ {
        let Pool { raft_time, term, policies, buckets, evict_after, resets, windows, .. } = self;
        (raft_time, term, policies, buckets, evict_after, resets, windows)
    }
}
