//! Issues, renews and releases *permits*, the slots of `concurrent` limits. A *handle* is a caller's token
//! for all permits of one request.
//!
//! The *store* is the region's Redis, or its in-memory substitute.

pub use super::calls::{PermitError, PermitHandle};

use super::charge::ChargeKind;
use super::fallback::{alone, unsent_permits};
use super::line::Line;
use super::order::Order;
use super::permit_token::{self, BucketPermits, HandleToken};
use super::state::Core;
use super::state::demand::RequestState;
use super::state::unsent_permits::{PermitKey, UnsentPermit};
use super::steps::demand;
use quorate_clock as clock;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::counted::{Allowance, CountAction, CountKind, CountOutcome, PermitId};
use quorate_quota::lease_times;
use quorate_quota::limit::TTL_DEFAULT;
use quorate_quota::policy::{OnStoreFailure, Policy};
use quorate_store::{Charge, ChargeOutcome, CountCharge, Store, StoreError, Take, Taken};
use std::sync::Arc;
use tokio::time::Instant;

/// A renewal waits for at most this many lease requests: one that was already in flight, its own, and one
/// after another region has returned permits.
const LEASE_WAITS_MAX: usize = 3;

/// The handle for the permits that an allowed request has acquired under `id`.
pub(super) fn issue(core: &Core, id: PermitId, order: &Order<'_>) -> PermitHandle {
    // A shadow policy allows the request even without a free permit. The handle then has no entry for it.
    let acquired = order.lines.iter().enumerate().filter(|(_, line)| line.is_limited() && line.passes());
    let entries = acquired.filter_map(|(index, line)| token_entry(line, index)).collect();
    let expires = lifetime(order).map_or(TTL_DEFAULT, lease_times::reported_ttl);
    let mut is_uncounted = false;
    for line in order.lines.iter().filter(|line| order.is_store_down() && line.is_allow_and_count()) {
        if let (CountAction::Acquire(id), ChargeKind::Count(_, span)) = (line.action, line.kind) {
            let note = UnsentPermit::new(line.policy.id, line.cost(), true, clock::now() + span);
            core.unsent_permits().insert((line.bucket(), id), note);
            is_uncounted = true;
        }
    }
    let token = HandleToken { id, region: Arc::clone(core.region()), entries, is_uncounted }.encode();
    PermitHandle { token, expires }
}

fn token_entry(line: &Line<'_>, index: usize) -> Option<BucketPermits> {
    matches!(line.action, CountAction::Acquire(_)).then(|| BucketPermits {
        ordinal: u8::try_from(index).unwrap_or(u8::MAX),
        policy: line.policy.id,
        bucket: line.matched.bucket,
        cost: line.cost(),
    })
}

/// The time until the first of a request's permits expires. Pooled permits may end early, with their lease.
fn lifetime(order: &Order<'_>) -> Option<Micros> {
    let one = |line: &Line<'_>| {
        let (_, ttl) = line.policy.count.filter(|(kind, _)| *kind == CountKind::Permits)?;
        let stored = line.stored().map(|stored| stored.lifetime).filter(|left| left.is_positive());
        Some(stored.map_or(ttl, |left| left.min(ttl)))
    };
    order.lines.iter().filter_map(one).min()
}

pub(super) async fn renew<S: Store>(core: &Core, store: &S, token: &str) -> Result<Micros, PermitError> {
    let token = decode(core, token)?;
    let mut updates = updates_of(core, store, &token, CountAction::Renew)?;
    let mut results = send(core, store, &updates).await?;
    let again = to_acquire_again(&updates, &results);
    if !again.is_empty() {
        send(core, store, &again).await?;
        results = send(core, store, &updates).await?;
    }
    let until = Instant::now() + lease_wait_max(core, &updates, &results).to_duration();
    for _ in 0..LEASE_WAITS_MAX {
        let Some(bucket) = lacking_lease(&updates, &results) else { break };
        let is_in_time = await_lease(core, bucket, until).await;
        // The policy may have changed meanwhile. One bucket that lacks a lease must not hold up the others.
        updates = updates_of(core, store, &token, CountAction::Renew)?;
        updates.iter_mut().for_each(|update| update.charge.enforce = false);
        results = send(core, store, &updates).await?;
        if !is_in_time {
            break;
        }
    }
    let mut expires = updates.iter().map(PermitUpdate::full_ttl).min().unwrap_or(TTL_DEFAULT);
    for (update, result) in answered(&updates, &results) {
        match result {
            CountOutcome { fits: true, lifetime: ttl, .. } => {
                expires = expires.min(lease_times::reported_ttl(ttl))
            }
            _ if update.shadow => {}
            // The permits keep their expiry until the region leases more, or other holders release
            // theirs.
            CountOutcome { wait: Some(left), .. } if update.is_pooled => {
                expires = expires.min(lease_times::reported_ttl(left))
            }
            CountOutcome { wait: Some(left), .. } => {
                return Err(PermitError::TooMany { left: lease_times::reported_ttl(left) });
            }
            CountOutcome { wait: None, .. } => return Err(PermitError::Unknown),
        }
    }
    Ok(expires)
}

/// The updates that acquire again those permits that the store lacks because of an outage or a data loss.
/// Empty if the handle has ended anyway.
fn to_acquire_again(updates: &[PermitUpdate], results: &[Option<CountOutcome>]) -> Vec<PermitUpdate> {
    let unknown = answered(updates, results).filter(|(_, result)| !result.fits && result.wait.is_none());
    let again = |(update, _): (&PermitUpdate, CountOutcome)| {
        let (allowance, action) = (update.allowance_alone, CountAction::Acquire(update.id));
        update
            .store_may_lack_permits
            .then_some(PermitUpdate { charge: CountCharge { allowance, action, ..update.charge }, ..*update })
    };
    let needed = unknown.filter(|(update, _)| update.store_may_lack_permits || !update.shadow);
    needed.map(again).collect::<Option<_>>().unwrap_or_default()
}

/// The policy and bucket of an update whose renewal needs a larger lease.
fn lacking_lease(updates: &[PermitUpdate], results: &[Option<CountOutcome>]) -> Option<(u32, BucketId)> {
    let enforced = || answered(updates, results).filter(|(update, result)| !update.shadow && !result.fits);
    let (update, _) = enforced().find(|(update, _)| update.is_pooled)?;
    enforced().all(|(_, result)| result.wait.is_some()).then_some((update.policy, update.charge.bucket))
}

/// How long a renewal may wait for leases: at most a quarter of the permits' remaining lifetime, since their
/// holder needs the rest.
fn lease_wait_max(core: &Core, updates: &[PermitUpdate], results: &[Option<CountOutcome>]) -> Micros {
    let refused =
        answered(updates, results).filter(|(update, _)| update.has_lease() && !core.link().is_cut_off());
    let times = refused.filter_map(|(update, result)| Some(update.wait.min(result.wait?.percent(25))));
    times.min().unwrap_or_default()
}

/// Waits for the answer to the bucket's lease request, and returns whether it came before `until`.
async fn await_lease(core: &Core, (policy, bucket): (u32, BucketId), until: Instant) -> bool {
    let Some(demand) = core.demand().get(policy, &bucket).filter(|_| Instant::now() < until) else {
        return false;
    };
    let changed = demand.changed.notified();
    core.pool().remote().inspect(|pool| pool.request_early_report());
    demand.request_state() == RequestState::Idle || tokio::time::timeout_at(until, changed).await.is_ok()
}

pub(super) async fn release<S: Store>(core: &Core, store: &S, token: &str) -> Result<(), PermitError> {
    let mut updates = updates_of(core, store, &decode(core, token)?, CountAction::Release)?;
    for update in &mut updates {
        // Release the permits that exist, even if others of the handle are gone.
        update.charge.enforce = false;
        // After an outage, a queued update that marks these permits as held may still reach the store, from
        // this daemon or another. So queue the release too.
        if update.store_may_lack_permits || core.unsent_permits().contains(&update.key()) {
            update.note(core);
            update.store_may_lack_permits = true;
        }
    }
    let results = send(core, store, &updates).await?;
    let mut enforced = answered(&updates, &results).filter(|(update, _)| !update.shadow).peekable();
    let gone = enforced.peek().is_some()
        && enforced.all(|(update, result)| !result.fits && !update.store_may_lack_permits);
    if gone { Err(PermitError::Unknown) } else { Ok(()) }
}

/// Pairs each update with the store's result, and skips the updates that have none.
fn answered<'c>(
    updates: &'c [PermitUpdate],
    results: &'c [Option<CountOutcome>],
) -> impl Iterator<Item = (&'c PermitUpdate, CountOutcome)> {
    updates.iter().zip(results).filter_map(|(update, result)| Some((update, (*result)?)))
}

fn decode(core: &Core, token: &str) -> Result<HandleToken, PermitError> {
    let token = HandleToken::decode(token).ok_or(PermitError::Unknown)?;
    if token.region != *core.region() {
        return Err(PermitError::OtherRegion { region: token.region });
    }
    Ok(token)
}

/// One update for each of the handle's buckets whose policy is still a concurrency limit. The others need no
/// permit.
fn updates_of(
    core: &Core,
    store: &impl Store,
    token: &HandleToken,
    action: impl Fn(PermitId) -> CountAction,
) -> Result<Vec<PermitUpdate>, PermitError> {
    let active = core.active();
    if !active.is_known() {
        return Err(PermitError::Undecided);
    }
    let update = |entry: &BucketPermits| {
        let policy = active.policy_of(entry.policy, entry.bucket, None)?;
        let (kind, span) = policy.count.filter(|(kind, _)| *kind == CountKind::Permits)?;
        let (id, allowance_alone) =
            (permit_token::entry_id(token.id, entry.ordinal), policy.allowance_alone(span));
        let is_alone = matches!(action(id), CountAction::Renew(_)) && core.faults().decides_alone(&policy);
        let charge = CountCharge {
            bucket: kind.bucket_id(entry.bucket, span),
            kind,
            allowance: if is_alone { allowance_alone } else { policy.allowance(span) },
            cost: entry.cost,
            action: action(id),
            enforce: !policy.policy.shadow,
            debt_max: None,
        };
        let may_be_lost =
            || store.emptied_at().is_some_and(|at| clock::now() < at + span.max(policy.permit_lifetime));
        let Policy { shadow, on_store_failure, wait, .. } = *policy.policy;
        Some(PermitUpdate {
            charge,
            id,
            policy: policy.id,
            edition: policy.edition,
            shadow,
            on_store_failure,
            wait,
            is_pooled: policy.pooled,
            allowance_alone,
            store_may_lack_permits: policy.policy.counts_permits_later()
                && (token.is_uncounted || may_be_lost()),
        })
    };
    Ok(token.entries.iter().filter_map(update).collect())
}

/// Sends the updates to the store, and returns the outcome of each. While the store is down, the outcome is
/// `None` for an update that `on_store_failure` lets pass.
async fn send<S: Store>(
    core: &Core,
    store: &S,
    updates: &[PermitUpdate],
) -> Result<Vec<Option<CountOutcome>>, PermitError> {
    if updates.is_empty() {
        return Ok(Vec::new());
    }
    let error = match ask_store(core, store, updates).await {
        Ok(taken) => {
            core.local_buckets().store_is_back();
            report_demand(core, updates, &taken);
            return Ok(counts(&taken).map(Some).collect());
        }
        Err(error) => error,
    };
    core.metrics().store_error(error.name());
    if updates.iter().any(|update| update.on_store_failure == OnStoreFailure::Deny) {
        return Err(PermitError::Unavailable);
    }
    let is_local = |update: &&PermitUpdate| update.on_store_failure == OnStoreFailure::Local;
    let taken = core.local_buckets().take(take_of(updates.iter().filter(is_local)), &[]).await;
    let mut local = taken.iter().flat_map(counts);
    let mut results = Vec::with_capacity(updates.len());
    for update in updates {
        // If the in-memory buckets do not hold these permits, the store still may. So their state is unknown.
        let result = is_local(&update).then(|| local.next().filter(|result| update.shadow || result.fits));
        results.push(result.map(|result| result.ok_or(PermitError::Unavailable)).transpose()?);
    }
    updates.iter().filter(|update| update.must_resend_after_outage()).for_each(|update| update.note(core));
    Ok(results)
}

async fn ask_store<S: Store>(core: &Core, store: &S, updates: &[PermitUpdate]) -> Result<Taken, StoreError> {
    if core.unsent_permits().has_any() {
        let buckets =
            updates.iter().filter(|update| !update.is_release()).map(|update| update.charge.bucket).collect();
        unsent_permits::send_for(core, store, buckets).await?;
    }
    core.local_buckets().repay(store, || take_of(updates.iter())).await?;
    store.take(take_of(updates.iter())).await
}

fn take_of<'c>(updates: impl Iterator<Item = &'c PermitUpdate> + Clone) -> Take {
    let edition = updates.clone().next().map_or(0, |update| update.edition);
    Take { edition, ..Take::of(updates.map(|update| Charge::Count(update.charge))) }
}

fn counts(taken: &Taken) -> impl Iterator<Item = CountOutcome> {
    taken.outcomes.iter().filter_map(ChargeOutcome::as_count)
}

/// Tells the lease loop how many pooled permits remain, and where a renewal needs more.
fn report_demand(core: &Core, updates: &[PermitUpdate], taken: &Taken) {
    let active = core.active();
    for (update, result) in updates.iter().zip(counts(taken)).filter(|(update, _)| update.is_pooled) {
        let (bucket, cost) = (update.charge.bucket, update.charge.cost);
        if !update.has_lease() {
            alone::permits::note_decided_alone(core, update.policy, bucket);
            continue;
        }
        let Some(policy) = active.policy_of(update.policy, bucket, None) else { continue };
        let left = (Tokens::whole(result.remaining), taken.now);
        if !result.fits && result.wait.is_some() {
            demand::of_permits(core, &policy, bucket, (cost, false), left);
        } else if core.pool().is_replica() {
            demand::of_permits(core, &policy, bucket, (Tokens::ZERO, result.fits), left);
        } else if let Some(demand) = core.demand().get(policy.id, &bucket) {
            demand.set_level(left.0, taken.now);
        }
    }
}

/// A renewal or release of a handle's permits in one bucket.
#[derive(Clone, Copy)]
struct PermitUpdate {
    charge: CountCharge,
    id: PermitId,
    policy: u32,
    edition: u64,
    shadow: bool,
    on_store_failure: OnStoreFailure,
    wait: Micros,
    is_pooled: bool,
    /// The whole limit, which applies when the region issues permits without a lease.
    allowance_alone: Allowance,
    /// Whether the store may lack these permits although they are held, and the policy lets them be acquired
    /// again.
    store_may_lack_permits: bool,
}

impl PermitUpdate {
    /// Whether the store limits these permits by the region's lease, and not by the whole limit.
    fn has_lease(&self) -> bool {
        self.charge.allowance.leased.is_some()
    }

    fn is_release(&self) -> bool {
        matches!(self.charge.action, CountAction::Release(_))
    }

    /// Whether the update must be sent again after an outage of the store. Releases are included, because a
    /// released permit that stayed in the store would deny other callers.
    fn must_resend_after_outage(&self) -> bool {
        self.on_store_failure == OnStoreFailure::AllowAndCount
            || self.on_store_failure.allows() && self.is_release()
    }

    fn key(&self) -> PermitKey {
        (self.charge.bucket, self.id)
    }

    /// Queues the update for [`unsent_permits`], which sends it once the store is back.
    fn note(&self, core: &Core) {
        let Allowance { span, loss_span, .. } = self.charge.allowance;
        let until = clock::now() + if self.is_release() { span.max(loss_span) } else { span };
        core.unsent_permits()
            .insert(self.key(), UnsentPermit::new(self.policy, self.charge.cost, !self.is_release(), until));
    }

    /// The lifetime after a successful renewal.
    fn full_ttl(&self) -> Micros {
        lease_times::reported_ttl(self.charge.allowance.span)
    }
}
