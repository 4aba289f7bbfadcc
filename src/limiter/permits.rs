//! Permit handles: issues, renews and releases the permits of `concurrent` limits.

pub use super::calls::{PermitError, PermitHandle};

use super::line::Line;
use super::order::Order;
use super::permit_token::{self, BucketPermits, HandleToken};
use super::state::Core;
use super::steps::demand;
use crate::quota::amount::{Micros, Tokens};
use crate::quota::counted::{CountAction, CountKind, CountOutcome, PermitId};
use crate::quota::lease_times;
use crate::quota::limit::TTL_DEFAULT;
use crate::quota::policy::{OnStoreFailure, Policy};
use crate::store::{Charge, ChargeOutcome, CountCharge, Store, Take, Taken};
use std::sync::Arc;

/// The handle for the permits that an allowed request has acquired under `id`.
pub(super) fn issue(core: &Core, id: PermitId, order: &Order<'_>) -> PermitHandle {
    // A shadow policy allows the request even without a free permit. The handle then has no entry for it.
    let acquired = order.lines.iter().enumerate().filter(|(_, line)| line.is_limited() && line.passes());
    let entries = acquired.filter_map(|(index, line)| token_entry(line, index)).collect();
    let expires = lifetime(order).map_or(TTL_DEFAULT, lease_times::reported_ttl);
    let token = HandleToken { id, region: Arc::clone(core.region()), entries }.encode();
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
    let claims = claims_of(core, &decode(core, token)?, CountAction::Renew)?;
    let mut expires = claims.iter().map(Claim::full_ttl).min().unwrap_or(TTL_DEFAULT);
    for (claim, result) in send(core, store, &claims).await? {
        match result {
            CountOutcome { fits: true, lifetime: ttl, .. } => {
                expires = expires.min(lease_times::reported_ttl(ttl))
            }
            _ if claim.shadow => {}
            // The permits keep their expiry until the region leases more, or other holders release
            // theirs.
            CountOutcome { wait: Some(left), .. } if claim.is_pooled() => {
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

pub(super) async fn release<S: Store>(core: &Core, store: &S, token: &str) -> Result<(), PermitError> {
    let mut claims = claims_of(core, &decode(core, token)?, CountAction::Release)?;
    // Release the permits that exist, even if others of the handle are gone.
    claims.iter_mut().for_each(|claim| claim.charge.enforce = false);
    let result = send(core, store, &claims).await?;
    let mut enforced = result.iter().filter(|(claim, _)| !claim.shadow).peekable();
    let gone = enforced.peek().is_some() && enforced.all(|(_, result)| !result.fits);
    if gone { Err(PermitError::Unknown) } else { Ok(()) }
}

fn decode(core: &Core, token: &str) -> Result<HandleToken, PermitError> {
    let token = HandleToken::decode(token).ok_or(PermitError::Unknown)?;
    if token.region != *core.region() {
        return Err(PermitError::OtherRegion { region: token.region });
    }
    Ok(token)
}

/// One claim per entry whose policy still limits permits. The other entries need no permit.
fn claims_of(
    core: &Core,
    token: &HandleToken,
    action: impl Fn(PermitId) -> CountAction,
) -> Result<Vec<Claim>, PermitError> {
    let active = core.active();
    if !active.is_known() {
        return Err(PermitError::Undecided);
    }
    let claim = |entry: &BucketPermits| {
        let policy = active.policy_of(entry.policy, entry.bucket, None)?;
        let (kind, span) = policy.count.filter(|(kind, _)| *kind == CountKind::Permits)?;
        let charge = CountCharge {
            bucket: kind.bucket_id(entry.bucket, span),
            kind,
            allowance: policy.allowance(span),
            cost: entry.cost,
            action: action(permit_token::entry_id(token.id, entry.ordinal)),
            enforce: !policy.policy.shadow,
            debt_max: None,
        };
        let Policy { shadow, on_store_failure, .. } = *policy.policy;
        Some(Claim { charge, policy: policy.id, edition: policy.edition, shadow, on_store_failure })
    };
    Ok(token.entries.iter().filter_map(claim).collect())
}

/// Sends the claims to the store and returns their outcomes. During an outage it omits claims with
/// `on_store_failure: allow`.
async fn send<'c, S: Store>(
    core: &Core,
    store: &S,
    claims: &'c [Claim],
) -> Result<Vec<(&'c Claim, CountOutcome)>, PermitError> {
    let take = |claims: &[&Claim]| Take {
        edition: claims.first().map_or(0, |claim| claim.edition),
        ..Take::of(claims.iter().map(|claim| Charge::Count(claim.charge)))
    };
    let all: Vec<&Claim> = claims.iter().collect();
    if all.is_empty() {
        return Ok(Vec::new());
    }
    let taken = match core.fallback().repay(store, || take(&all)).await {
        Ok(()) => store.take(take(&all)).await,
        Err(error) => Err(error),
    };
    let error = match taken {
        Ok(taken) => {
            core.fallback().store_is_back();
            report_demand(core, claims, &taken);
            return Ok(all.into_iter().zip(counts(&taken)).collect());
        }
        Err(error) => error,
    };
    core.metrics().store_error(error.name());
    if claims.iter().any(|claim| claim.on_store_failure == OnStoreFailure::Deny) {
        return Err(PermitError::Unavailable);
    }
    let local = all.into_iter().filter(|claim| claim.on_store_failure == OnStoreFailure::Local);
    let local: Vec<&Claim> = local.collect();
    let taken = core.fallback().take(take(&local), &[]).await;
    let result = taken.map_or_else(Vec::new, |taken| counts(&taken).collect());
    // Permits that the fallback does not hold may be in the store, so their state is unknown.
    if local.len() != result.len() || local.iter().zip(&result).any(|(c, result)| !c.shadow && !result.fits) {
        return Err(PermitError::Unavailable);
    }
    Ok(local.into_iter().zip(result).collect())
}

fn counts(taken: &Taken) -> impl Iterator<Item = CountOutcome> {
    taken.outcomes.iter().filter_map(ChargeOutcome::as_count)
}

/// Tells the lease loop how many pooled permits remain, and where a renewal needs more.
fn report_demand(core: &Core, claims: &[Claim], taken: &Taken) {
    let active = core.active();
    for (claim, result) in claims.iter().zip(counts(taken)).filter(|(claim, _)| claim.is_pooled()) {
        let (bucket, cost) = (claim.charge.bucket, claim.charge.cost);
        let Some(policy) = active.policy_of(claim.policy, bucket, None) else { continue };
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
struct Claim {
    charge: CountCharge,
    policy: u32,
    edition: u64,
    shadow: bool,
    on_store_failure: OnStoreFailure,
}

impl Claim {
    fn is_pooled(&self) -> bool {
        self.charge.allowance.leased.is_some()
    }

    /// The lifetime after a successful renewal.
    fn full_ttl(&self) -> Micros {
        lease_times::reported_ttl(self.charge.allowance.span)
    }
}
