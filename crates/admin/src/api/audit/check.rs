//! Audits some buckets, by comparing the pool's figures with what each region's store (Redis or memory)
//! holds.
//!
//! A *statement* is the pool's account of one bucket: its limit, usage and balance. A *drift* is the number
//! of tokens by which a store's bucket disagrees with the same store's count of usage.

use crate::Admin;
use crate::status::books::{self, RegionDrifts};
use quorate_pool::{Member, MemberPhase, Pool, Statement};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_quota::policy::{Mode, OnStoreFailure, Policy, RegionName};
use quorate_raft::PeerStatus;
use std::collections::BTreeMap;
use std::sync::Arc;

const UNREADABLE: &str = "its store cannot tell of them now";
const LATE: &str = "it gave no answer in time";

/// The region or policy that an audit could not check.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Omitted {
    Region(RegionName),
    Policy(Arc<str>),
}

/// The result of auditing one bucket once.
#[derive(Debug)]
pub(super) struct BucketCheck {
    policy: Arc<str>,
    pub bucket: BucketId,
    /// The figures that the audit found. `None` if the pool has no statement for the bucket, as for a shadow
    /// or `split` policy.
    pub verdict: Option<AuditVerdict>,
    /// The regions and policies that could not be checked, each with the reason.
    pub omissions: Vec<(Omitted, &'static str)>,
}

/// The pool's statement of one bucket, with the drift that was found in the stores.
#[derive(Clone, Copy, Debug)]
pub(super) struct AuditVerdict {
    pub statement: Statement,
    /// The tokens by which the stores' buckets disagree with the stores' own counts of usage. Drift that the
    /// regions have already reported to the pool is subtracted.
    drift: Tokens,
}

impl AuditVerdict {
    /// The tokens by which the bucket is unbalanced in all. Zero if it is balanced.
    pub(super) fn difference(&self) -> Tokens {
        self.statement.difference + self.drift
    }
}

impl BucketCheck {
    /// Whether to read the bucket again. The pool's statement is exact at any moment, but a store may be in
    /// the middle of a change, and a region may be too busy to answer.
    pub(super) fn needs_second_reading(&self) -> bool {
        self.drift().is_some_and(|drift| drift != Tokens::ZERO)
            || self.omissions.iter().any(|(_, why)| [UNREADABLE, LATE].contains(why))
    }

    fn drift(&self) -> Option<Tokens> {
        self.verdict.map(|verdict| verdict.drift)
    }

    /// Combines this check of a bucket with the `second` one. A drift counts only if both have found the same
    /// amount.
    pub(super) fn confirmed_by(&self, mut second: Self) -> Self {
        let is_new =
            |verdict: &&mut AuditVerdict| ![Some(Tokens::ZERO), self.drift()].contains(&Some(verdict.drift));
        if let Some(verdict) = second.verdict.as_mut().filter(is_new) {
            verdict.drift = Tokens::ZERO;
            second
                .omissions
                .push((Omitted::Policy(Arc::clone(&self.policy)), "they changed between two readings"));
        }
        second
    }
}

/// Checks the `buckets` once. Leaves out those whose window or policy has ended meanwhile.
pub(super) async fn check(admin: &Admin, buckets: &[BucketId]) -> Vec<BucketCheck> {
    let (asked, mut checks) = split_by_statement(&admin.raft().pool().read(), buckets);
    if asked.is_empty() {
        return checks;
    }
    let ids = Vec::from_iter(asked.iter().map(|(id, _, bucket)| (*id, *bucket)));
    let (answers, peers) = (books::everywhere(admin, &ids).await, admin.raft().status().peers);
    let pool = admin.raft().pool();
    let pool = pool.read();
    let has_store = |member: &Member| {
        member.phase != MemberPhase::Removed
            && !member.witness
            && pool.cluster().dataset_id(member.id).is_some()
    };
    let stores = pool.members().filter(has_store).map(|member| {
        let drifts = drifts_of(&pool, &member, &answers, &peers);
        (member, drifts)
    });
    let stores = Vec::from_iter(stores);
    for (at, (id, policy, bucket)) in asked.into_iter().enumerate() {
        let Some(statement) = pool.statement(id, bucket) else { continue };
        let (mut drift, mut omissions) = (Tokens::ZERO, Vec::new());
        if policy.on_store_failure == OnStoreFailure::Local {
            let why = "with `on_store_failure: local`, only the pool is checked and not the stores";
            omissions.push((Omitted::Policy(Arc::clone(&policy.name)), why));
        } else {
            for (member, drifts) in &stores {
                match drifts.and_then(|drifts| drifts.get(at).copied().flatten().ok_or(UNREADABLE)) {
                    Ok(found) => drift += Tokens(found) - pool.stated_drift(bucket, member.id),
                    Err(why) => omissions.push((Omitted::Region(Arc::clone(&member.name)), why)),
                }
            }
        }
        let (policy, verdict) = (Arc::clone(&policy.name), Some(AuditVerdict { statement, drift }));
        checks.push(BucketCheck { policy, bucket, verdict, omissions });
    }
    checks
}

/// A bucket that has a statement, with its policy and that policy's id.
type AuditedBucket = (u32, Arc<Policy>, BucketId);

/// Splits the `buckets` into those that the pool has a statement for, and finished checks that say why the
/// others cannot be audited.
fn split_by_statement(pool: &Pool, buckets: &[BucketId]) -> (Vec<AuditedBucket>, Vec<BucketCheck>) {
    let policies =
        BTreeMap::from_iter(pool.policies().map(|view| (&*view.policy.name, (view.id, view.policy))));
    let (mut asked, mut without, now) = (Vec::new(), Vec::new(), pool.cluster().time(pool.raft_time()));
    for row in buckets.iter().filter_map(|bucket| pool.usage().row(*bucket)) {
        let Some(&(id, policy)) = policies.get(&*row.period.policy) else { continue };
        if pool.statement(id, row.bucket).is_some() {
            asked.push((id, Arc::clone(policy), row.bucket));
        } else if now < Some(row.period.window.end) {
            let omissions = vec![(Omitted::Policy(Arc::clone(&policy.name)), why_no_statement(policy))];
            without.push(BucketCheck {
                policy: Arc::clone(&policy.name),
                bucket: row.bucket,
                verdict: None,
                omissions,
            });
        }
    }
    (asked, without)
}

/// Why the pool has no statement for this policy's buckets, in words.
fn why_no_statement(policy: &Policy) -> &'static str {
    match policy.mode {
        _ if policy.shadow => "a shadow policy keeps no books",
        Mode::Split => "a `split` policy keeps no books",
        _ => "their window has no pool, or usage has not covered all of it",
    }
}

/// The drift of each audited bucket in the region of this `member`, or why the region gave no usable answer.
fn drifts_of<'a>(
    pool: &Pool,
    member: &Member,
    answers: &'a [RegionDrifts],
    peers: &[PeerStatus],
) -> Result<&'a [Option<i64>], &'static str> {
    // Two daemons may answer for one region: its standby, and the member that the standby has replaced.
    let mut own = answers.iter().filter(|answer| *answer.region == *member.name);
    let Some(best) = own.clone().find(|answer| answer.data.is_some()).or_else(|| own.next()) else {
        return Err(match peers.iter().find(|peer| peer.region == member.name) {
            Some(peer) if !peer.reachable => "it is unreachable",
            _ => LATE,
        });
    };
    match best.data {
        None => Err("its store does not answer"),
        Some(data) if pool.cluster().gaps_of(member.id, data).is_some() => Ok(&best.tokens),
        Some(_) => Err("its store has new data, which the pool does not know yet"),
    }
}
