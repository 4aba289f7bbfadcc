//! Builds the response of `/v1/state`.

use super::cluster::{describe_cluster, shares};
use super::ledger::{PoolAtTime, window_state};
use super::region::{report_region, store_state};
use super::text::{guarantee_text, on_store_failure};
use super::withheld::withheld;
use crate::Admin;
use crate::overview::now_ms;
use crate::status::region::contact_count;
use quorate_clock as clock;
use quorate_pool::{MemberPhase, Pool};
use quorate_quota::amount::Tokens;
use quorate_quota::limit::Limit;
use quorate_quota::policy::Policy;
use quorate_quota::verdict::Reason;
use quorate_server::state::{BucketState, DaemonState, PeerState, PolicyState, RaftState, UnitState};
use std::collections::BTreeMap;

/// The most buckets in `/v1/state`.
const BUCKETS_SHOWN: usize = 200;
/// The most plans of one policy whose limits `/v1/state` has.
const PLANS_SHOWN: usize = 8;
/// The most events in `/v1/state`.
const EVENTS_SHOWN: usize = 100;
/// The most quotas that `/v1/state` lists as having withheld tokens.
const WITHHELD_SHOWN: usize = 20;

pub fn describe(admin: &Admin) -> DaemonState {
    // These lock the pool too, so they must run before the lock below is taken.
    let (mine, (_, withheld)) = (report_region(admin), withheld(admin));
    let layout_changes = super::layouts::layout_changes(admin);
    let status = admin.raft().status();
    let not_ready = mine.not_ready.clone();
    let (events, history) = admin.overview.recent(EVENTS_SHOWN);
    let pool = admin.raft().pool();
    let pool = pool.read();
    let (applied_at, now) = (admin.raft().applied_at(), clock::now());
    let age = (now - applied_at.at).or_zero();
    let me = pool.region(&admin.config().region);
    let pool_at = PoolAtTime { pool: &pool, me, raft_time: applied_at.raft_time(&pool, now) };
    let (buckets, buckets_more) = busiest_buckets(admin, &pool_at);
    let mut state = DaemonState {
        version: env!("CARGO_PKG_VERSION").into(),
        cluster: admin.config().cluster.name.to_string(),
        region: admin.config().region.to_string(),
        uptime_ms: mine.uptime_ms,
        not_ready,
        degraded: mine.degraded.clone(),
        warnings: unfinished_upgrade(&pool).into_iter().chain(mine.warnings.clone()).collect(),
        layout_changes,
        withheld_count: withheld.len(),
        withheld: withheld.into_iter().take(WITHHELD_SHOWN).map(|(_, part)| part).collect(),
        raft: RaftState {
            leader: status.leader.as_deref().map(str::to_owned),
            term: status.term,
            role: format!("{:?}", status.role).to_lowercase(),
            last: status.last_log.unwrap_or(0),
            applied: status.applied.unwrap_or(0),
            tau_us: pool.raft_time().0,
            age_ms: u64::try_from(age.ceil_millis()).unwrap_or(0),
            voters: voters(&status, true),
            learners: voters(&status, false),
            leaving: pool
                .members()
                .filter(|member| matches!(member.phase, MemberPhase::Leaving { .. }))
                .map(|member| member.name.to_string())
                .collect(),
            epoch: admin.handles.progress.borrow().epoch.unwrap_or(0),
        },
        peers: status
            .peers
            .iter()
            .map(|peer| PeerState {
                region: peer.region.to_string(),
                address: peer.url.clone(),
                reachable: peer.reachable,
                why: peer.why.clone(),
                rtt_us: peer.rtt.map(|rtt| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX)),
                matched: peer.matched,
            })
            .collect(),
        store: store_state(admin),
        caps: admin.handles.caps.load().to_vec(),
        policies_version: pool.version(),
        policies_settled: pool.is_settled(),
        policies: policy_states(admin, &pool),
        buckets,
        buckets_more,
        gateways: admin.handles.gateways.load().to_vec(),
        now_ms: now_ms(),
        changes: if admin.config().admin_token.is_some() { "token" } else { "loopback" }.into(),
        events,
        history,
        time_of_day_ms: admin.core().time().now().and_then(|now| u64::try_from(now.ceil_millis()).ok()),
        ..DaemonState::default()
    };
    describe_cluster(admin, &mut state, mine, &status, &pool_at);
    state.lawful_denials = super::within_limit_denials::find(&state);
    // Just after a partition has healed, the reports still date from the partition, so hide their `no_lease`
    // denials.
    if admin.overview.data().rates.has_just_healed(contact_count(&status)) {
        state.lawful_denials.retain(|denials| denials.reason != Reason::NoLease.name());
    }
    state
}

fn unfinished_upgrade(pool: &Pool) -> Option<String> {
    let note = "the cluster can still go back to an earlier release, and so lacks this one's features; \
                once every daemon is upgraded, run `quorate upgrade finish`";
    pool.is_upgrading().then(|| note.to_owned())
}

fn voters(status: &quorate_raft::RaftStatus, voting: bool) -> Vec<String> {
    let members = status.members.iter().filter(|member| member.voter == voting);
    let mut names: Vec<String> = members.map(|member| member.region.to_string()).collect();
    names.sort();
    names
}

fn policy_states(admin: &Admin, pool: &Pool) -> Vec<PolicyState> {
    let (active, now) = (admin.core().active(), admin.core().time().now());
    pool.policies()
        .map(|view| {
            let policy = view.policy;
            let [admitted, denied, would_deny] =
                active.policy(view.id).map(|active| active.metrics.requests_in_region()).unwrap_or_default();
            let window = now.and_then(|now| policy.window_at(now));
            let running = (pool.limits().schedule(view.id).zip(window))
                .and_then(|(schedule, window)| schedule.entitled(&policy.limit, policy.scale, window.start));
            PolicyState {
                name: policy.name.to_string(),
                domain: policy.domain.to_string(),
                matches: policy.requests_text(),
                limit: policy.limit_text(),
                mode: policy.mode_name().into(),
                guarantee: guarantee_text(policy),
                shadow: policy.shadow,
                admitted,
                denied,
                would_deny,
                keys: policy.matches.iter().map(|m| m.key.to_string()).collect(),
                rate: view.division.map(|division| division.rate.0),
                burst: view.division.map(|division| policy.scale.shown(division.burst).0),
                overshoot: view.division.map_or(0, |division| policy.scale.shown(division.overshoot()).0),
                parts: shares(pool, view.id, |region| match &running {
                    Some(division) => division.shares.get(usize::from(region.0)).copied(),
                    None => pool.limits().usable_reserve(view.id, region),
                }),
                customer_key: policy.customer_key().map(str::to_owned),
                plans: policy
                    .plans
                    .iter()
                    .flat_map(|plans| plans.amounts.keys())
                    .map(ToString::to_string)
                    .collect(),
                plan_limits: plan_limits(policy),
                cost: policy.cost.as_deref().map(str::to_owned),
                prepaid: policy.is_prepaid(),
                unit: UnitState::of(policy),
                keeps_usage: policy.keeps_usage.is_some(),
                holds: match policy.limit {
                    Limit::Quota(_) => "quota",
                    Limit::Concurrent(_) => "permits",
                    _ => "burst",
                }
                .into(),
                window_end_ms: window
                    .filter(|_| !policy.is_prepaid())
                    .and_then(|window| u64::try_from(window.end.ceil_millis()).ok()),
                slides_over_ms: policy.slides_over().map(|window| window.ceil_millis()),
                on_partition: view
                    .division
                    .filter(|division| division.pooled)
                    .map_or("", |_| policy.effective_on_partition().name())
                    .into(),
                on_store_failure: on_store_failure(policy.on_store_failure).into(),
                wait_ms: u64::try_from(policy.wait.ceil_millis()).unwrap_or(0),
            }
        })
        .collect()
}

fn plan_limits(policy: &Policy) -> BTreeMap<String, String> {
    let plans = policy.plans.iter().flat_map(|plans| &plans.amounts).take(PLANS_SHOWN);
    plans
        .filter_map(|(plan, amount)| {
            Some((plan.to_string(), policy.text_of(&policy.limit.resized(*amount, policy.mode)?)))
        })
        .collect()
}

/// This region's busiest buckets, and whether there are more.
fn busiest_buckets(admin: &Admin, pool_at: &PoolAtTime<'_>) -> (Vec<BucketState>, bool) {
    let active = admin.core().active();
    let (demands, more) = admin.core().demand().busiest(BUCKETS_SHOWN);
    let states = demands.into_iter().filter_map(|demand| {
        let policy =
            active.policy_of(demand.policy, demand.bucket, demand.window.map(|window| window.start))?;
        let shown = |tokens| policy.policy.scale.shown(tokens);
        let (admitted, refused) = demand.totals();
        let lease = pool_at.lease(demand.bucket, pool_at.me?);
        let whole = |tokens: Tokens| u64::try_from(tokens.floor()).unwrap_or(0);
        Some(BucketState {
            policy: policy.policy.name.to_string(),
            bucket: demand.bucket.to_string(),
            what: admin.overview.description(&demand.bucket.to_string()).unwrap_or_default(),
            demand: pool_at.demand(demand.bucket),
            admitted: whole(admitted),
            denied: whole(refused),
            level: shown(demand.level().0),
            cap: shown(demand.window.map_or(policy.shape, |window| policy.shape_in(window)).cap)
                + Tokens(lease.as_ref().map_or(0, |l| l.burst)),
            lease,
            window: demand.window.map(window_state),
        })
    });
    (states.collect(), more)
}
