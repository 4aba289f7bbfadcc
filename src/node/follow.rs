//! Follows the rate limit configuration of a region's *gateway* (such as Envoy), from xDS or a folder. The
//! region's member (its main daemon) proposes each change to Raft as policies, and reports how the regions'
//! gateways differ.

use super::member::MemberDaemon;
use quorate_clock as clock;
use quorate_gateway::merge::{self, Proposal, Recorded};
use quorate_gateway::{Followed, GatewayFollower, SourceState, blocking};
use quorate_pool::{
    ChangeNote, FollowGateway, MemberPhase, Op, POLICIES_MAX, PolicyOutcome, Pool, SetPolicies, compress,
};
use quorate_raft::{ENTRY_BYTES_MAX, ProposeError};
use quorate_server::state::GatewayState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The least time between two proposals to Raft. The pause combines a burst of changes into one policy
/// version.
const PROPOSE_PAUSE: Duration = Duration::from_secs(1);
/// The most policy names in each list of a [`GatewayState`].
const NAMES_SHOWN: usize = 20;
/// The bytes of a Raft log entry that are kept free for the default settings and the audit note, when
/// checking that an xDS configuration fits.
const RESERVED_ENTRY_BYTES: usize = 64 * 1_024;

/// Follows the gateway's configuration. This runs on every member: one without a gateway withdraws the
/// policies that its region followed before.
pub async fn run(daemon: Arc<MemberDaemon>) {
    let config = daemon.config();
    let gateway = config.gateway.clone().filter(|_| !config.is_witness()).unwrap_or_default();
    let all_quota_mode = config.ratelimit.as_ref().is_some_and(|options| options.quota_mode);
    let member = Arc::clone(&daemon);
    let size_check = Arc::new(move |source| check_size(&member, source));
    let mut follower = GatewayFollower::start(&gateway, all_quota_mode, Some(size_check));
    let (mut followed, mut recorded, mut version) = (Followed::default(), Recorded::default(), 0);
    let (mut is_due, mut failure) = (false, None);
    loop {
        sleep(POLL_INTERVAL).await;
        let mut has_changed = false;
        let regions: Vec<_> = {
            let pool = daemon.raft().pool();
            let pool = pool.read();
            if pool.version() != version || !pool.gateway_configs().eq(&recorded.configs) {
                (recorded, version, has_changed) = (recorded_gateway_state(&pool), pool.version(), true);
            }
            let serving = pool.members().filter(|m| m.phase == MemberPhase::Active && !m.witness);
            serving.map(|member| member.name).collect()
        };
        let is_serving = regions.contains(&config.region);
        if let Some(next) = follower.poll(is_serving.then_some(regions)) {
            if config.ratelimit.is_none() && has_value_stats(&next) && !has_value_stats(&followed) {
                quorate_logging::warn!(
                    "`detailed_metric` and `value_to_metric` apply only in pods that run as /bin/ratelimit; \
                     this daemon's metrics are per limit"
                );
            }
            (followed, has_changed) = (next, true);
        }
        if has_changed {
            publish(&daemon, &recorded, &followed, failure.as_ref());
        }
        is_due |= has_changed;
        // Propose only once the daemon has joined the cluster. Its copy of the pool then has everything that
        // its region proposed before.
        if !(is_due && is_serving && daemon.progress().borrow().epoch.is_some()) {
            continue;
        }
        let proposal = merge::propose(&recorded, &config.region, &followed.sources);
        is_due = proposal.is_some();
        let outcome = match proposal {
            Some(proposal) => commit(&daemon, version, proposal, &followed).await.err(),
            None => None,
        };
        if outcome != failure {
            outcome.iter().for_each(|why| {
                quorate_logging::warn!(why, "the gateway's configuration is not in force yet")
            });
            failure = outcome;
            publish(&daemon, &recorded, &followed, failure.as_ref());
        }
        if is_due {
            sleep(PROPOSE_PAUSE).await;
        }
    }
}

fn recorded_gateway_state(pool: &Pool) -> Recorded {
    let policies = pool.policies().map(|view| Arc::clone(view.policy)).collect();
    Recorded { policies, configs: pool.gateway_configs().cloned().collect() }
}

fn has_value_stats(followed: &Followed) -> bool {
    let mut policies = followed.sources.iter().filter_map(|source| source.policies.as_deref()).flatten();
    policies.any(|policy| policy.gateway.as_ref().is_some_and(|rule| rule.has_value_stats()))
}

/// Checks that the policies of one gateway `source` fit into the cluster, beside those of the operator and of
/// all other gateways.
fn check_size(daemon: &MemberDaemon, source: SourceState) -> Result<(), String> {
    let recorded = recorded_gateway_state(&daemon.raft().pool().read());
    // Treat the region's other sources as having sent nothing, so that their policies stay as they are.
    let mut sources = vec![source];
    sources.resize(
        daemon.config().gateway.as_ref().map_or(1, |gateway| gateway.sources.len()),
        SourceState::default(),
    );
    let Some(proposal) = merge::propose(&recorded, &daemon.config().region, &sources) else { return Ok(()) };
    let note = ChangeNote { region: daemon.config().region.to_string(), ..ChangeNote::default() };
    compress(operation(proposal, 0, note)?, ENTRY_BYTES_MAX - RESERVED_ENTRY_BYTES).map(drop)
}

fn operation(proposal: Proposal, version: u64, note: ChangeNote) -> Result<Op, String> {
    if let Some(count) = proposal.policies.as_ref().map(Vec::len).filter(|count| *count > POLICIES_MAX) {
        return Err(format!(
            "all gateways and the operator together have {count} policies, and a cluster holds \
             {POLICIES_MAX}; combine values with `*`"
        ));
    }
    let region = note.region.as_str().into();
    let change = proposal.policies.map(|policies| (SetPolicies { expected: Some(version), policies }, note));
    Ok(Op::FollowGateway(Box::new(FollowGateway { region, configs: proposal.configs, change })))
}

/// Commits the proposed policies to the Raft log. A version conflict is no failure: the next round merges
/// with the newer version.
async fn commit(
    daemon: &MemberDaemon,
    version: u64,
    proposal: Proposal,
    followed: &Followed,
) -> Result<(), String> {
    let sources = followed.sources.iter().map(|source| match &*source.version {
        "" => source.origin.to_string(),
        version => format!("{}, version {version:.40}", source.origin),
    });
    let note = ChangeNote {
        by: "gateway".to_owned(),
        region: daemon.config().region.to_string(),
        reason: format!("following {:.200}", sources.collect::<Vec<_>>().join("; ")),
        at: clock::wall(),
        ..ChangeNote::default()
    };
    let op = blocking(move || compress(operation(proposal, version, note)?, ENTRY_BYTES_MAX)).await?;
    match daemon
        .raft()
        .propose(vec![op], Instant::now() + PROPOSE_TIMEOUT)
        .await
        .map(|applied| applied.policies)
    {
        Ok(Some(PolicyOutcome::Set(_) | PolicyOutcome::Conflict(_))) => Ok(()),
        Ok(_) => {
            Err("the cluster has too many policies, or too many changes that a region has not acknowledged"
                .into())
        }
        Err(ProposeError::TooNew { .. }) => {
            Err("every region must first run this version, and `quorate upgrade finish` must end the upgrade"
                .into())
        }
        Err(ProposeError::TooLarge) => {
            Err("it is too large for one log entry; combine limits with `*`".into())
        }
        Err(_) => Err("a majority of the regions cannot be reached".into()),
    }
}

/// Updates the gateways' state in `/v1/state` and in the metrics.
fn publish(daemon: &MemberDaemon, recorded: &Recorded, followed: &Followed, failure: Option<&String>) {
    let shown = |names: &[&str]| names.iter().take(NAMES_SHOWN).map(ToString::to_string).collect();
    let states = merge::differences(recorded).map(|(config, [differs, lacks])| GatewayState {
        region: config.region.to_string(),
        source: config.source.to_string(),
        origin: config.origin.to_string(),
        policies: config.digests.len(),
        differences: differs.len() + lacks.len(),
        differs: shown(&differs),
        lacks: shown(&lacks),
        ..GatewayState::default()
    });
    let mut states: Vec<GatewayState> = states.collect();
    let region = &*daemon.config().region;
    let failure = failure.map(|why| format!("not in force yet: {why}"));
    for source in &followed.sources {
        let at = states.iter().position(|state| state.region == region && state.source == *source.name);
        let recorded = at.map(|at| states.remove(at)).unwrap_or_default();
        let silence = source.policies.is_none().then(|| "no configuration has arrived yet".to_owned());
        let problems = [&source.problem, &followed.defaults_problem, &failure, &silence];
        states.push(GatewayState {
            region: region.to_owned(),
            source: source.name.to_string(),
            origin: source.origin.to_string(),
            version: source.version.clone(),
            problem: problems.into_iter().flatten().next().cloned(),
            ..recorded
        });
    }
    states.sort_by(|a, b| (&a.region, &a.source).cmp(&(&b.region, &b.source)));
    let own = || states.iter().filter(|state| state.region == region);
    let metrics = daemon.core().metrics();
    metrics.gateway_failing.set(own().any(|state| state.problem.is_some()).into());
    metrics
        .gateway_differences
        .set(own().map(|s| s.differences).sum::<usize>().try_into().unwrap_or(i64::MAX));
    daemon.set_gateways(states);
}
