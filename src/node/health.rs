//! Finds out whether the region is *degraded*: it may still decide, but something that it relies on is
//! missing.
//!
//! One list of causes feeds the log, `/readyz`, `quorate status`, the console and the metrics, so they always
//! agree.

use super::member::MemberDaemon;
use quorate_admin::{Admin, StandbyControl as _, own_clock};
use quorate_logging::text::short_list;
use quorate_pool::{MemberPhase, PEER_LEVEL_MIN, WithheldBy};
use quorate_quota::policy::OnStoreFailure;
use quorate_raft::{PeerStatus, RaftStatus, UPGRADE_ADVICE, add_command};
use quorate_server::state::Degradation;
use quorate_store::StoreHealth;
use quorate_telemetry::metrics::CauseLabel;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const FREE_SPACE_INTERVAL: Duration = Duration::from_secs(2);
/// How long the quorum must be missing before the region counts as degraded. An ordinary election takes less.
pub const NO_QUORUM_DEGRADES_AFTER: Duration = Duration::from_secs(3);
/// The cause of degradation while calls to Redis fail, so that `on_store_failure` decides.
pub const ENFORCEMENT: &str = "enforcement";
/// How long calls to Redis must fail before the region counts as degraded. A planned failover of Redis takes
/// less.
pub const STORE_FAILURE_DEGRADES_AFTER: Duration = Duration::from_secs(3);
/// How long lease requests must keep committing late before the region counts as degraded. The effect of a
/// single stall ends sooner.
pub const LATE_LEASES_DEGRADE_AFTER: Duration = Duration::from_secs(5);
/// A lasting cause of degradation is logged again this often, so that the tail of the log shows it.
const REMIND_INTERVAL: Duration = Duration::from_secs(60);

/// A health check for one cause of degradation.
struct Check {
    cause: &'static str,
    /// The cause must last this long to count, so that ordinary elections and changes raise no alarm.
    after: Duration,
    /// Describes the problem, if there is one.
    find: fn(Inputs<'_>) -> Option<String>,
}

/// What a health check may read.
#[derive(Clone, Copy)]
struct Inputs<'a> {
    daemon: &'a MemberDaemon,
    admin: &'a Admin,
    status: &'a RaftStatus,
}

/// One check for each cause of degradation, the gravest first.
const CHECKS: [Check; 13] = [
    Check { cause: "disk", after: Duration::ZERO, find: disk },
    Check { cause: "upgrade", after: Duration::from_secs(2), find: upgrade },
    Check { cause: Degradation::QUORUM, after: NO_QUORUM_DEGRADES_AFTER, find: quorum },
    Check { cause: "restore", after: Duration::ZERO, find: restore },
    Check { cause: "clock", after: Duration::from_secs(2), find: |inputs| inputs.admin.clock_problem() },
    Check { cause: "fail_open", after: Duration::ZERO, find: fail_open },
    Check { cause: ENFORCEMENT, after: STORE_FAILURE_DEGRADES_AFTER, find: enforcement },
    Check { cause: "capacity", after: Duration::from_secs(3), find: capacity },
    Check { cause: "slow", after: LATE_LEASES_DEGRADE_AFTER, find: slow },
    Check {
        cause: "policy_file",
        after: Duration::ZERO,
        find: |inputs| inputs.daemon.policy_file().problem(),
    },
    Check { cause: "standby", after: Duration::ZERO, find: standby },
    Check { cause: "peer", after: Duration::from_secs(2), find: peers },
    Check { cause: "change", after: Duration::from_secs(15), find: change },
];

/// Tracks one cause of degradation: since when it has been found, and when it was last logged.
#[derive(Default)]
pub struct CauseTracker {
    since: Option<Instant>,
    logged: Option<(Instant, String)>,
}

impl CauseTracker {
    /// Records what a check has `found`, and logs the start, changes and end of the `cause`. Returns the
    /// degradation once it has lasted for `after`.
    pub fn update(&mut self, cause: &str, after: Duration, found: Option<String>) -> Option<Degradation> {
        let Some(detail) = found else {
            if std::mem::take(self).logged.is_some() {
                quorate_logging::info!(cause, "recovered");
            }
            return None;
        };
        if self.since.get_or_insert_with(Instant::now).elapsed() < after {
            return None;
        }
        let is_due = |(at, logged): &(Instant, String)| {
            at.elapsed() >= if *logged == detail { REMIND_INTERVAL } else { REMIND_INTERVAL / 10 }
        };
        if self.logged.as_ref().is_none_or(is_due) {
            quorate_logging::warn!(cause, why = detail, "degraded");
            self.logged = Some((Instant::now(), detail.clone()));
        }
        Some(Degradation { cause: cause.into(), detail })
    }
}

/// Keeps the causes of degradation and their metrics up to date, until the daemon begins to shut down.
pub async fn run(daemon: Arc<MemberDaemon>, admin: Arc<Admin>) {
    tokio::select! {
        () = run_checks(&daemon, &admin) => {}
        () = measure_free_space(&daemon) => {}
    }
}

async fn run_checks(daemon: &MemberDaemon, admin: &Admin) {
    let mut trackers = CHECKS.map(|check| (check, CauseTracker::default()));
    while !daemon.parts().is_draining() {
        let status = daemon.raft().status();
        let inputs = Inputs { daemon, admin, status: &status };
        let (mut degraded, mut gauges) = (Vec::new(), Vec::new());
        for (check, tracker) in &mut trackers {
            let found = tracker.update(check.cause, check.after, (check.find)(inputs));
            gauges.push((CauseLabel { cause: check.cause }, f64::from(u8::from(found.is_some()))));
            degraded.extend(found);
        }
        daemon.core().metrics().degraded.set(gauges);
        daemon
            .core()
            .metrics()
            .clock_offset
            .set(own_clock(daemon.core()).map(|own| own.offset_ms as f64 / 1e3));
        daemon.parts().set_degraded(degraded);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn measure_free_space(daemon: &MemberDaemon) {
    loop {
        let dir = daemon.config().data_dir.clone();
        let stats = tokio::task::spawn_blocking(move || rustix::fs::statvfs(dir).ok()).await.ok().flatten();
        daemon
            .core()
            .metrics()
            .data_dir_free
            .set(stats.map(|stats| stats.f_bavail as f64 * stats.f_frsize as f64));
        tokio::time::sleep(FREE_SPACE_INTERVAL).await;
    }
}

fn disk(Inputs { daemon, status, .. }: Inputs<'_>) -> Option<String> {
    let unsaved = "it cannot take the usage that waits for Redis, so do not stop this daemon";
    let unsaved = daemon.core().has_unsaved_backlog().then_some(unsaved);
    let problems: Vec<&str> = status.disk_problem.as_deref().into_iter().chain(unsaved).collect();
    let (dir, problem) = (daemon.config().data_dir.display(), problems.join("; "));
    (!problems.is_empty())
        .then(|| format!("data_dir {dir}: {problem}; see docs/runbooks.md#quoratediskfails"))
}

fn upgrade(Inputs { daemon, status, .. }: Inputs<'_>) -> Option<String> {
    let named =
        |has: fn(&PeerStatus) -> bool| short_list(status.peers.iter().filter(|p| has(p)).map(|p| &p.region));
    if let Some(old) = named(|peer| peer.feature_level.is_some_and(|level| level < PEER_LEVEL_MIN)) {
        return Some(format!("0.6.0 or older runs in {old}: {UPGRADE_ADVICE}"));
    }
    let pool = daemon.raft().pool();
    let pool = pool.read();
    if pool.regions().is_empty() || pool.cluster().can_lease() {
        return None;
    }
    // A leader of 0.7.0 does not raise the log's feature level by itself, even if every member supports it.
    let remedy = match named(|peer| peer.feature_level.is_none_or(|level| level < PEER_LEVEL_MIN)) {
        Some(behind) => {
            format!(" until this release answers in {behind}; start it there, or remove the region")
        }
        None => "; if that lasts for over 30 s, run `quorate upgrade finish`".to_owned(),
    };
    Some(format!(
        "the upgrade to 0.7.0 was never finished, so pooled limits fall to this region's reserve{remedy}; see docs/operating/upgrade.md#from-older-releases"
    ))
}

fn quorum(Inputs { status, .. }: Inputs<'_>) -> Option<String> {
    if !status.is_partitioned() || status.removed {
        return None;
    }
    let voters = status.members.iter().filter(|member| member.voter).count();
    let missing = status.peers.iter().filter(|peer| peer.voter && !peer.reachable).count();
    let reached = voters.saturating_sub(missing);
    let why = if status.suspended {
        "this region cannot write its log".to_owned()
    } else if reached * 2 <= voters {
        format!("a majority cannot be reached ({reached} of {voters} voters)")
    } else {
        "no leader is in contact with this region and a majority".to_owned()
    };
    Some(format!(
        "no quorum: {why}, so leases and changes have stopped and pooled limits follow their `on_partition`; `quorate fail-open` ends their denials; see docs/runbooks.md#quoratenoquorum"
    ))
}

fn slow(Inputs { daemon, status, .. }: Inputs<'_>) -> Option<String> {
    let leader = status.leader.as_ref().filter(|_| daemon.progress().borrow().is_slow)?;
    let why = match *leader == status.region {
        true => "this region leads, and its lease requests commit too late".into(),
        false => format!("the leader, `{leader}`, answers this region's lease requests too late"),
    };
    Some(format!(
        "{why}, so `on_partition: local` applies and other pooled limits may deny; check the CPU, disk and links of the regions, and `cluster.rtt_max`; see docs/runbooks.md#quorateleaseslate"
    ))
}

fn restore(Inputs { daemon, .. }: Inputs<'_>) -> Option<String> {
    let pool = daemon.raft().pool();
    let pool = pool.read();
    if !pool.is_restored() {
        return None;
    }
    let may_deny =
        || pool.policies().any(|view| view.division.is_some() && !view.policy.serves_through_faults());
    let why = if let Some(version) = pool.unsettled_restore().filter(|_| may_deny()) {
        let late =
            short_list(pool.unacked(version).filter_map(|id| pool.member(id)).map(|member| member.name));
        let awaited = late.map(|late| format!(", which waits for {late}")).unwrap_or_default();
        format!(
            "policies without `on_fault: serve` deny requests within the limit until the restore has settled{awaited}"
        )
    } else {
        let withheld = pool.withheld(daemon.core().time().now()?).into_iter();
        let closed = withheld.filter(|part| part.causes.contains(&WithheldBy::Restore));
        format!(
            "since the restore, the running windows of {} admit nothing; run `quorate withheld give-back --all --reason TEXT`",
            short_list(closed.map(|part| part.policy))?
        )
    };
    Some(format!("{why}; see docs/runbooks.md#quoraterestoredenies"))
}

fn fail_open(Inputs { admin, .. }: Inputs<'_>) -> Option<String> {
    let orders = short_list(admin.fail_open_orders().iter())?;
    Some(format!(
        "fail-open for {orders}: while this region is cut off, limits may be exceeded; `quorate fail-open --end` ends it"
    ))
}

fn standby(Inputs { daemon, .. }: Inputs<'_>) -> Option<String> {
    let region = daemon.standby().filter(|standby| standby.is_in_charge())?.region();
    Some(format!("this standby leases for `{region}`; policy changes do not settle until its member is back"))
}

pub fn unreachable_shards(store: &StoreHealth) -> Option<String> {
    short_list(store.away.iter()).map(|away| format!("`on_store_failure` decides for Redis' {away}"))
}

fn enforcement(Inputs { daemon, admin, .. }: Inputs<'_>) -> Option<String> {
    let store = daemon.store().health();
    let is_store_down = store.down.is_some();
    let (active, falling_back) = (daemon.core().active(), admin.policies_falling_back());
    if !is_store_down && falling_back.is_empty() {
        return unreachable_shards(&store);
    }
    let actions = [
        (OnStoreFailure::Allow, "not limited"),
        (OnStoreFailure::AllowAndCount, "not limited, and charged later"),
        (OnStoreFailure::Local, "limited in memory"),
        (OnStoreFailure::Deny, "denied"),
    ];
    let effect = |(action, effect): (OnStoreFailure, &str)| {
        let policies = active.policies().map(|active| &active.policy).filter(|policy| {
            let falls_back = is_store_down || falling_back.contains(&*policy.name);
            // Shadow policies and those without a limit never deny, whatever their `on_store_failure`.
            let is_idle = policy.shadow || policy.limit.amount().is_none();
            falls_back && !is_idle && policy.on_store_failure == action
        });
        Some(format!("{effect}: {}", short_list(policies.map(|policy| &policy.name))?))
    };
    let effects: Vec<String> = actions.into_iter().filter_map(effect).collect();
    let away = short_list(store.away.iter()).map(|away| format!("; only for {away}")).unwrap_or_default();
    (!effects.is_empty())
        .then(|| format!("calls to Redis fail, so `on_store_failure` decides ({}){away}", effects.join("; ")))
}

fn capacity(Inputs { daemon, .. }: Inputs<'_>) -> Option<String> {
    let why = if daemon.core().new_buckets().is_full() {
        "unregistered names get no new buckets, because the store has reached caller_limits.buckets"
    } else if daemon.progress().borrow().lacks_memory {
        "unregistered names get no new leases, because caller_limits.lease_memory_mib is used up"
    } else {
        return None;
    };
    Some(format!("{why}; see docs/runbooks.md#quorateatcapacity"))
}

fn peers(Inputs { status, .. }: Inputs<'_>) -> Option<String> {
    let peers = status.peers.iter().filter(|_| !status.removed);
    let lost =
        peers.filter_map(|peer| Some(format!("{} at {} ({})", peer.region, peer.url, peer.why.as_ref()?)));
    Some(format!("unreachable: {}", short_list(lost)?))
}

fn change(Inputs { daemon, status, .. }: Inputs<'_>) -> Option<String> {
    if status.changing_voters {
        return Some("a change of voters waits for a majority of the new voters; bring them back".into());
    }
    let pool = daemon.raft().pool();
    let pool = pool.read();
    let is_in_group = |node: u64| status.members.iter().any(|member| member.node == node);
    if let Some(member) = pool.members().find(|m| m.phase == MemberPhase::Active && !is_in_group(m.node))
        && !status.is_partitioned()
    {
        let command = add_command(&member.name, "URL", member.witness);
        return Some(format!("`{}` is only half added; run `{command}` again", member.name));
    }
    // Name only the unreachable regions. One that answers is merely slow, and its own status says so if it
    // cannot acknowledge.
    let is_lost = |name: &_| status.peers.iter().any(|peer| peer.region == *name && !peer.reachable);
    let late = pool.unacked(pool.version()).filter_map(|id| pool.member(id)).map(|member| member.name);
    let late = short_list(late.filter(is_lost))?;
    Some(format!(
        "a change of policies or regions waits for {late}; bring it back or, if its member, replicas and standby have stopped for good, run `quorate region remove NAME --presume-dead`"
    ))
}
