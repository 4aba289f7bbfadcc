//! An *edition*: a numbered snapshot of the active policies, which the region's main daemon (the *member*)
//! publishes in the store for its replicas to adopt.
//!
//! Times are converted between the daemons' clocks and the store's, and only bounds on their offsets are
//! known. Each conversion therefore moves the start of a refill later and a deadline earlier.
//!
//! Customers [travel separately](super::customers). But an edition that an older release has left in the
//! store contains them all.

use super::messages::{decode, encode, if_present};
use quorate_limiter::Core;
use quorate_limiter::active::{ActivePolicies, ActivePolicy, PastWindows};
use quorate_limiter::customers::ActiveCustomers;
use quorate_limiter::histories::Histories;
use quorate_quota::amount::Micros;
use quorate_quota::bucket::InitialLevel;
use quorate_quota::customers::{Customers, EntryChange, KeptStartingCredits};
use quorate_quota::policy::{Division, Policy, Schedule, Share};
use quorate_store::link::{Bytes, SharedClock};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The first byte of an edition that is encoded without its customers.
const WITHOUT_CUSTOMERS: u8 = 2;

/// One numbered set of policies, as the member publishes it in the store.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Edition {
    /// The edition's number. The store's [`ReplicaGate`](quorate_store::link::ReplicaGate) refuses calls made
    /// under an edition that is too old.
    pub number: u64,
    /// A fingerprint of how the member redacts key values. A replica that redacts differently would use other
    /// buckets.
    pub redaction: Option<u64>,
    version: u64,
    unmatched_allowed: bool,
    policies: Vec<PublishedPolicy>,
    #[serde(deserialize_with = "if_present")]
    customers: ActiveCustomers,
    /// For each `split` quota, by policy id: how earlier changes limit the region's share of running windows.
    #[serde(deserialize_with = "if_present")]
    pasts: BTreeMap<u32, PastWindows>,
    #[serde(deserialize_with = "if_present")]
    credits: KeptStartingCredits,
    #[serde(deserialize_with = "if_present")]
    schedules: BTreeMap<u32, PublishedSchedule>,
    /// Only one region of the cluster serves callers.
    #[serde(deserialize_with = "if_present")]
    is_sole: bool,
    /// The former versions of each token bucket policy.
    #[serde(deserialize_with = "if_present")]
    histories: Histories,
    /// The region is leaving the cluster. It charges nothing, since it could no longer report the usage.
    #[serde(deserialize_with = "if_present")]
    is_closed: bool,
    /// The edition was encoded without its customers, so the replica must read them separately.
    #[serde(skip)]
    pub lacks_customers: bool,
}

/// The changes to customers since a set of policies was published with all customers included.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct CustomerChangesSinceEdition {
    pub edition: u64,
    /// The customers' revision in that edition.
    pub since: u64,
    pub changes: Vec<EntryChange>,
}

impl CustomerChangesSinceEdition {
    /// Applies the changes that `active` lacks, if its policies are the edition that they follow. Returns
    /// whether there were any.
    pub fn apply_to(&self, active: &mut ActivePolicies) -> bool {
        let customer_map = &mut active.customers.customer_map;
        let known = customer_map
            .revision()
            .checked_sub(self.since)
            .filter(|_| active.overrides.edition == self.edition);
        let new =
            known.and_then(|known| self.changes.get(usize::try_from(known).ok()?..)).unwrap_or_default();
        new.iter().for_each(|change| customer_map.change(change.clone()));
        !new.is_empty()
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct PublishedSchedule {
    schedule: Schedule,
    /// Always empty. It keeps the encoding compatible with other releases, and with what they have left in
    /// Redis.
    unused: Option<(Micros, Share)>,
}

/// An [`ActivePolicy`] as an edition carries it.
#[derive(Debug, Serialize, Deserialize)]
struct PublishedPolicy {
    id: u32,
    policy: Arc<Policy>,
    division: Option<Division>,
    share: Share,
    settled_share: Share,
    previous_share: Option<(Micros, Share)>,
    was_never_pooled: bool,
    initial: Option<InitialLevel>,
    /// Always empty. Like `unused_flag`, it keeps the encoding compatible with other releases, and with what
    /// they have left in Redis.
    unused: (Option<InitialLevel>, Vec<Micros>),
    permit_lifetime: Micros,
    unused_flag: bool,
}

impl Edition {
    pub fn of(number: u64, active: &ActivePolicies, core: &Core, clock: SharedClock) -> Self {
        let shared =
            |initial: InitialLevel| InitialLevel { at: initial.at + clock.ahead_of_store.1, ..initial };
        let edition = |p: &ActivePolicy| PublishedPolicy {
            id: p.id,
            policy: Arc::clone(&p.policy),
            division: p.division.clone(),
            share: p.share,
            settled_share: p.settled_share,
            previous_share: p.previous_share,
            was_never_pooled: p.was_never_pooled,
            initial: p.initial.map(shared),
            unused: Default::default(),
            permit_lifetime: p.permit_lifetime,
            unused_flag: false,
        };
        let published = |(id, schedule): (&u32, &Schedule)| {
            active.policy(*id).map(|_| (*id, PublishedSchedule { schedule: schedule.clone(), unused: None }))
        };
        Self {
            number,
            redaction: core.redaction().fingerprint(),
            version: active.version,
            unmatched_allowed: active.unmatched_allowed,
            policies: active.in_order().map(edition).collect(),
            customers: active.customers.clone(),
            credits: active.customers.customer_map.credits().clone(),
            schedules: active.customers.schedules.iter().filter_map(published).collect(),
            is_sole: active.policies().any(|p| p.is_sole),
            histories: Histories::of(active, clock.ahead_of_daemon.0),
            is_closed: active.is_closed,
            lacks_customers: false,
            pasts: active
                .policies()
                .filter(|p| p.past != PastWindows::default())
                .map(|p| (p.id, p.past))
                .collect(),
        }
    }

    /// Encodes the edition without its customers.
    pub fn encode(self) -> Bytes {
        [&[WITHOUT_CUSTOMERS][..], &encode(&self.with_customers(Customers::default()))].concat().into()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let rest = bytes.strip_prefix(&[WITHOUT_CUSTOMERS]);
        Some(Self { lacks_customers: rest.is_some(), ..decode(rest.unwrap_or(bytes))? })
    }

    pub fn with_customers(self, customer_map: Customers) -> Self {
        Self {
            credits: customer_map.credits().clone(),
            customers: ActiveCustomers { customer_map, ..self.customers },
            ..self
        }
    }

    /// Makes this edition the replica's active policies, with the `later` changes of customers.
    pub fn adopt(self, later: &CustomerChangesSinceEdition, core: &Core, clock: SharedClock) {
        let metrics = core.metrics();
        let before = core.active();
        let ids: BTreeSet<u32> = self.policies.iter().map(|p| p.id).collect();
        for gone in before.policies().filter(|p| !ids.contains(&p.id)) {
            metrics.remove_policy(&gone.policy.name);
        }
        let local =
            |initial: InitialLevel| InitialLevel { at: initial.at - clock.ahead_of_store.0, ..initial };
        let activate = |p: PublishedPolicy| {
            let initial = p.initial.map(local);
            let mut active =
                ActivePolicy::new(p.id, p.policy, p.division.as_ref(), p.share, initial, metrics);
            active.edition = self.number;
            active.settled_share = p.settled_share;
            active.previous_share = p.previous_share;
            active.was_never_pooled = p.was_never_pooled;
            active.past = self.pasts.get(&p.id).copied().unwrap_or_default();
            active.permit_lifetime = p.permit_lifetime;
            let mut active = active.with_sole_region(self.is_sole);
            self.histories.restore_versions_of(&mut active, clock.ahead_of_daemon.0);
            active
        };
        let policies = self.policies.into_iter().map(activate).collect();
        let mut active = ActivePolicies::new(self.version, policies, self.unmatched_allowed, metrics);
        Arc::get_mut(&mut active.overrides).into_iter().for_each(|overrides| overrides.edition = self.number);
        active.customers = ActiveCustomers {
            customer_map: self.customers.customer_map.with_credits(self.credits),
            ..self.customers
        };
        active.customers.schedules =
            Arc::new(self.schedules.into_iter().map(|(id, own)| (id, own.schedule)).collect());
        active.is_closed = self.is_closed;
        later.apply_to(&mut active);
        core.activate(active);
        metrics.policies_version.set(i64::try_from(self.version).unwrap_or(i64::MAX));
        if before.version != self.version {
            quorate_logging::info!(version = self.version, "policies are in use");
        }
    }
}
