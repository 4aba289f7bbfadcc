//! Finds a bucket and reads it for an operator, from the pool and from each region's store (Redis or memory).
//! A store is read with a *take*, its call that charges buckets, at a cost of zero.

use super::ledger::{PoolAtTime, ledger_state, window_state};
use super::sharing;
use crate::Admin;
use crate::overview::report::BUCKETS_MAX;
use quorate_clock as clock;
use quorate_limiter::active::ActivePolicy;
use quorate_limiter::meter::MeterReading;
use quorate_pool::{Member, MemberPhase, Pool};
use quorate_quota::amount::Tokens;
use quorate_quota::bucket::BucketId;
use quorate_quota::calendar::Window;
use quorate_quota::limit::Amount;
use quorate_quota::matching::{CHARGES_MAX, bucket_of};
use quorate_quota::policy::RegionName;
use quorate_server::admin::BucketError;
use quorate_server::state::{BucketRegion, BucketView, PeerBucket, StatusQuery, TenantState, UnitState};
use quorate_store::{Charge, ChargeWindow, RegionStore as _, Store as _, Take};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

pub const PEER_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a bucket read waits for this region to reach the asking region's revision of the customers. It
/// must leave time to answer, since the asking region gives up after a second.
const REVISION_TIMEOUT: Duration = Duration::from_millis(700);
const REVISION_POLL: Duration = Duration::from_millis(5);

/// The id of the policy with this name.
pub fn policy_id(admin: &Admin, policy: &str) -> Result<u32, BucketError> {
    let active = admin.core().active();
    let known = active.policies().find(|p| &*p.policy.name == policy);
    known.map(|known| known.id).ok_or_else(|| BucketError::NoPolicy(policy.to_owned()))
}

/// The policy's bucket for these values. For a quota, this is the bucket of the current window, which is
/// returned too if the cluster time is known.
pub fn find_bucket(
    admin: &Admin,
    policy: &str,
    values: &[(String, String)],
) -> Result<(BucketId, Option<Window>), BucketError> {
    let active = admin.core().active();
    let known = active.policies().find(|p| &*p.policy.name == policy);
    let known = known.ok_or_else(|| BucketError::NoPolicy(policy.to_owned()))?;
    let values: Vec<(&str, &str)> = values.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    let bucket = bucket_of(admin.core().redaction(), &known.policy, &values);
    bucket.map(|name| running_bucket(admin, known, name)).ok_or_else(|| {
        let keys: Vec<String> = known.policy.matches.iter().map(ToString::to_string).collect();
        BucketError::NoMatch(format!("`{policy}` does not match these values; it wants {}", keys.join(", ")))
    })
}

/// The id of a bucket in its current window, and that window. `name` is the bucket's id without a window. It
/// is returned unchanged if the policy has no windows or cluster time is unknown.
pub fn running_bucket(admin: &Admin, known: &ActivePolicy, name: BucketId) -> (BucketId, Option<Window>) {
    let window = admin.core().time().now().and_then(|now| admin.core().active().window_at(known, name, now));
    (window.and_then(|window| known.policy.window_bucket(name, window.start)).unwrap_or(name), window)
}

/// Parses a bucket id that an operator has typed, with an error that says what is expected.
pub fn checked_bucket_id(hex: &str) -> Result<BucketId, BucketError> {
    let error = || BucketError::NoMatch(format!("`{hex}` is not a bucket id; give 32 hexadecimal digits"));
    parse_bucket_id(hex).ok_or_else(error)
}

/// Parses a bucket id from hex.
pub fn parse_bucket_id(hex: &str) -> Option<BucketId> {
    let mut id = BucketId::default();
    let digits: Vec<u8> = hex.chars().map(|c| c.to_digit(16).map(|d| d as u8)).collect::<Option<_>>()?;
    if digits.len() != id.0.len() * 2 {
        return None;
    }
    for (byte, pair) in id.0.iter_mut().zip(digits.chunks(2)) {
        *byte = pair.iter().fold(0, |byte, digit| byte << 4 | digit);
    }
    Some(id)
}

/// Describes one bucket for an operator: its ledger in the pool (who leases what), and its state in each
/// region's store.
pub async fn bucket_view(admin: &Admin, policy: &str, id: u32, bucket: BucketId) -> BucketView {
    let (mut held, tenants) =
        tokio::join!(read_in_all_regions(admin, policy, bucket), tenants_everywhere(admin, id, bucket));
    let (status, what) = (admin.raft().status(), admin.overview.description(&bucket.to_string()));
    let pool = admin.raft().pool();
    let pool = pool.read();
    let raft_time = admin.raft().applied_at().raft_time(&pool, clock::now());
    let pool_at = PoolAtTime { pool: &pool, me: None, raft_time };
    let present = pool.members().filter(|member| member.phase != MemberPhase::Removed && !member.witness);
    let window = bucket_window(admin, &pool, id, bucket);
    let key = pool.ledger_key(id, bucket);
    let balance = pool.balance(id, key, pool_at.raft_time);
    let counts_moving = window.is_some()
        && balance.is_some()
        && pool.policies().any(|view| view.id == id && !view.policy.has_standing_allotments());
    // The tokens left in all regions together are unknown if any region does not answer.
    let mut left = Some(balance.as_ref().map_or(Tokens::ZERO, |balance| balance.level));
    let regions = present.map(|Member { id: region, name, .. }| {
        let capped = pool
            .limits()
            .capped_reserve(id, region, admin.core().time().now())
            .filter(|(before, _)| window.is_some_and(|w| w.start < *before));
        let share = capped.map_or_else(|| pool.reserve(id, bucket, region), |(_, share)| share);
        let shown = |tokens| pool.scale(id).shown(tokens);
        let stored = held.remove(&name).map(|stored| stored.shown(pool.scale(id)));
        // Tokens that the pool has leased to the region but that its store lacks are in transit, to the store
        // or back.
        let moving = |stored: &PeerBucket| {
            let allotted = pool.allotment(bucket, region, pool.epoch(region).0).filter(|_| counts_moving);
            allotted.map_or(Tokens::ZERO, |allotted| shown(allotted + share.cap()) - Tokens(stored.cap))
        };
        left = left.zip(stored.as_ref()).map(|(left, stored)| {
            let overdraft = shown(share.overdraft) - Tokens(stored.lost_overdraft.unwrap_or(0));
            left + Tokens(stored.level) + moving(stored) - overdraft
        });
        BucketRegion {
            region: name.to_string(),
            reserve_cap: shown(share.cap()).0,
            reserve_rate: share.rate.0,
            lease: pool_at.lease(key, region),
            level: stored.map(|stored| stored.level),
            cap: stored.map(|stored| stored.cap),
            // A store marks a quota's bucket, which never refills, with a negative rate.
            rate: stored.map(|stored| stored.rate.max(0)),
            next_free_ms: stored.and_then(|stored| stored.next_free_ms),
            reachable: name == admin.config().region
                || status.peers.iter().any(|peer| peer.region == name && peer.reachable),
        }
    });
    let regions: Vec<BucketRegion> = regions.collect();
    let slides_over = pool.policies().find(|view| view.id == id).and_then(|view| view.policy.slides_over());
    if let Some(usable) = pool.usable_slots(id, bucket, raft_time) {
        // For a sliding limit, count the tokens in use from the stores, which are more current than the
        // pool's forecasts.
        let occupied: Option<Tokens> =
            regions.iter().map(|of| Some(Tokens(of.cap?) - Tokens(of.level?))).sum();
        left = occupied.map(|occupied| pool.scale(id).shown(usable) - occupied);
    }
    let limit = pool.policies().find(|view| view.id == id).and_then(|view| {
        pool.customers().limit(view.policy, bucket).as_ref().unwrap_or(&view.policy.limit).amount()
    });
    let paused_for = sharing::pause_of(admin, id, bucket, window.map(|window| window.start));
    BucketView {
        policy: policy.to_owned(),
        what,
        limit: limit.map(size),
        bucket: bucket.to_string(),
        pool_level: balance.as_ref().map(|balance| balance.level.0),
        pool_rate: balance.as_ref().map(|balance| balance.free.0.0),
        regions,
        left: left.map(|left| left.or_zero().0),
        books: balance.map(|balance| ledger_state(&balance, pool.regions())),
        window: window.map(window_state),
        slides_over_ms: slides_over.map(|window| window.ceil_millis()),
        paused_for_ms: paused_for.map(|left| left.ceil_millis()),
        tenants,
        unit: pool.policies().find(|view| view.id == id).and_then(|view| UnitState::of(view.policy)),
    }
}

/// The busiest tenants of a bucket with `yield` or `fair_by`, in all regions that answer.
async fn tenants_everywhere(admin: &Admin, policy: u32, bucket: BucketId) -> Vec<TenantState> {
    if admin.core().active().policy(policy).is_none_or(|active| active.policy.floors().is_none()) {
        return Vec::new();
    }
    let query = StatusQuery::Tenants { policy, bucket: bucket.to_string() };
    let elsewhere = ask_peers::<Vec<TenantState>>(admin, &query).await;
    sharing::tenants_here(admin, policy, bucket)
        .into_iter()
        .chain(elsewhere.into_values())
        .flatten()
        .collect()
}

/// The size of a limit in whole tokens: its quota, its permits or its burst.
pub fn size(amount: Amount) -> u64 {
    match amount {
        Amount::Quota(size) | Amount::Permits(size) => size,
        Amount::Rate(bucket) => bucket.burst,
    }
}

/// The window of a quota's bucket; the current window if the bucket has no ledger.
fn bucket_window(admin: &Admin, pool: &Pool, policy: u32, bucket: BucketId) -> Option<Window> {
    let quota = pool.policies().find(|view| view.id == policy && view.policy.period().is_some())?;
    let in_ledger = pool.bucket(bucket).and_then(|view| view.window);
    in_ledger.or_else(|| pool.customers().window_at(quota.policy, bucket, admin.core().time().now()?))
}

/// Reads a bucket in all reachable regions concurrently.
pub async fn read_in_all_regions(
    admin: &Admin,
    policy: &str,
    bucket: BucketId,
) -> BTreeMap<RegionName, PeerBucket> {
    let revision = Some(admin.raft().pool().read().customers().revision());
    let query = StatusQuery::Bucket { policy: policy.to_owned(), bucket: bucket.to_string(), revision };
    let (mine, mut all) =
        tokio::join!(read_bucket(admin, policy, bucket, revision), ask_peers(admin, &query));
    all.extend(mine.map(|mine| (admin.config().region.clone(), mine)));
    all
}

/// Sends the `query` to all reachable peers, and returns the answers that come in time, by region.
pub async fn ask_peers<T: DeserializeOwned>(admin: &Admin, query: &StatusQuery) -> BTreeMap<RegionName, T> {
    let query = serde_json::to_vec(query).unwrap_or_default();
    let reachable = admin.raft().status().peers.into_iter().filter(|peer| peer.reachable);
    let answers = reachable.map(|peer| {
        let (raft, query) = (admin.raft().clone(), query.clone());
        async move {
            let answer = raft.query_peer(&peer.region, query);
            let answer = tokio::time::timeout(PEER_QUERY_TIMEOUT, answer).await.ok().flatten()?;
            Some((peer.region, serde_json::from_slice(&answer).ok()?))
        }
    });
    futures::future::join_all(answers).await.into_iter().flatten().collect()
}

/// Reads a bucket from this region's store; `None` if the store does not answer or the policy has no
/// limit.
///
/// A region's share follows the customer's limit, so shares add up only if all regions use the asker's
/// `revision` of the customers. A region that does not reach that revision soon gives no answer.
pub async fn read_bucket(
    admin: &Admin,
    policy: &str,
    bucket: BucketId,
    revision: Option<u64>,
) -> Option<PeerBucket> {
    let is_behind = || {
        let active = admin.core().active();
        Some(active.customers.customer_map.revision()) < revision
            && active.policies().any(|p| &*p.policy.name == policy && p.policy.is_sized())
    };
    let caught_up = async {
        while is_behind() {
            tokio::time::sleep(REVISION_POLL).await;
        }
    };
    tokio::time::timeout(REVISION_TIMEOUT, caught_up).await.ok()?;
    let active = admin.core().active();
    let known = active.policies().find(|p| &*p.policy.name == policy)?;
    let (mut reads, take) = (BucketReads::default(), zero_cost_take(admin, known, bucket)?);
    let lost = take.charges.iter().find_map(Charge::as_bucket).map(|charge| {
        admin.core().faults().lost_overdraft(charge.shape, charge.initial, admin.store().now()).0
    });
    reads.push(known.id, bucket, take);
    let (_, held) = reads.run(admin).await.next()?;
    Some(PeerBucket { lost_overdraft: lost.filter(|lost| *lost > 0), ..held })
}

/// Reads the busiest buckets of a traffic meter's `reading` from the store, in one call.
pub async fn read_busiest(admin: &Admin, reading: &MeterReading) -> HashMap<BucketId, PeerBucket> {
    let active = admin.core().active();
    let busiest = reading.buckets.iter().take(BUCKETS_MAX.min(CHARGES_MAX));
    let mut reads = BucketReads::default();
    for bucket in busiest {
        let take =
            active.policy(bucket.policy).and_then(|policy| zero_cost_take(admin, policy, bucket.bucket));
        if let Some(take) = take {
            reads.push(bucket.policy, bucket.bucket, take);
        }
    }
    if reads.take.charges.is_empty() || admin.store().session().borrow().session().is_none() {
        return HashMap::new();
    }
    let scale = |id| {
        reading
            .buckets
            .iter()
            .find(|of| of.bucket == id)
            .and_then(|of| active.policy(of.policy))
            .map(|p| p.policy.scale)
    };
    reads.run(admin).await.map(|(id, held)| (id, held.shown(scale(id).unwrap_or_default()))).collect()
}

/// A call to the store that charges nothing, and so only reads the bucket.
fn zero_cost_take(admin: &Admin, policy: &ActivePolicy, bucket: BucketId) -> Option<Take> {
    let take = if policy.period.is_some() {
        let window = bucket_window(admin, &admin.raft().pool().read(), policy.id, bucket)?;
        let active = admin.core().active();
        let policy = active.policy_of(policy.id, bucket, Some(window.start))?;
        policy.take_in(
            (window, admin.core().time().now()?),
            policy.store_window(window, admin.core().time())?,
            bucket,
            Tokens::ZERO,
        )
    } else {
        admin.core().active().policy_of(policy.id, bucket, None)?.take(bucket, Tokens::ZERO)
    };
    policy.bound().is_some().then_some(take)
}

/// A batch of bucket reads, which is sent to the store as one call that charges nothing.
#[derive(Default)]
struct BucketReads {
    take: Take,
    /// The policy id and bucket of each read. The third field is the limit in micro-tokens if the store
    /// counts the limit (`Charge::Count`), and otherwise 0.
    buckets: Vec<(u32, BucketId, i64)>,
}

impl BucketReads {
    fn push(&mut self, policy: u32, bucket: BucketId, Take { charges, accounts, histories, .. }: Take) {
        let before = self.take.charges.len();
        let windows = accounts.windows.into_iter();
        let windows = windows.map(|window| ChargeWindow { charge: before + window.charge, ..window });
        self.take.accounts.windows.extend(windows);
        self.buckets.extend(charges.iter().map(|charge| match charge {
            Charge::Bucket(_) => (policy, bucket, 0),
            Charge::Count(count) => (policy, bucket, Tokens::whole(count.allowance.limit).0),
        }));
        self.take.charges.extend(charges);
        self.take.histories.extend(histories);
    }

    /// Sends the batch. Yields nothing if the store fails.
    async fn run(self, admin: &Admin) -> impl Iterator<Item = (BucketId, PeerBucket)> {
        let taken =
            if self.take.charges.is_empty() { None } else { admin.store().take(self.take).await.ok() };
        let taken = taken.unwrap_or_default();
        for (&(policy, id, _), outcome) in self.buckets.iter().zip(&taken.outcomes) {
            outcome.as_bucket().inspect(|found| admin.core().note_reading(policy, id, found, taken.now));
        }
        self.buckets.into_iter().zip(taken.outcomes).map(|((_, id, limit), outcome)| {
            let (rate, cap) = outcome.as_bucket().map_or((0, limit), |bucket| (bucket.rate.0, bucket.cap.0));
            let next_free_ms =
                outcome.as_bucket().map(|bucket| bucket.slots.next_free.ceil_millis()).filter(|ms| *ms > 0);
            (id, PeerBucket { level: outcome.level().0, rate, cap, next_free_ms, lost_overdraft: None })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_ids_round_trip_through_hex() {
        let id = BucketId([0x0f, 0xa1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 0xff]);
        assert_eq!(parse_bucket_id(&id.to_string()), Some(id));
        for wrong in ["", "0f", &id.to_string()[1..], &format!("{id}00"), "zz"] {
            assert_eq!(parse_bucket_id(wrong), None, "{wrong}");
        }
    }
}
