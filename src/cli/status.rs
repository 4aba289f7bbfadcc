//! `quorate status`: a region's view of the cluster.

use super::client;
use super::out::EXIT_NO;
use super::screen::{self, Polling, rate};
use quorate_logging::text::printable;
use quorate_quota::policy::STANDBY_SUFFIX;
use quorate_raft::VOTERS_MAX;
use quorate_server::state::{CapState, DaemonState, PolicyState, RegionView, RequestRates, TrafficState};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::iter::repeat;
use std::process::ExitCode;

const BUCKETS_SHOWN: usize = 20;
const POLICIES_SHOWN: usize = 40;
const WITHHELD_SHOWN: usize = 5;

/// Show a region's view of the cluster: leader, peers, store, policies, leases. Exit code 1: not ready, or
/// degraded, for example without a quorum or a peer.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The admin listener
    #[command(flatten)]
    pub admin: client::AdminArgs,
    /// Refresh every second until interrupted; a terminal is redrawn in place
    #[arg(long)]
    pub watch: bool,
    /// Print the JSON of `/v1/state`
    #[arg(long)]
    pub json: bool,
    /// Print only `/readyz`, and exit with 0 if the daemon is ready, even if degraded; for health checks
    #[arg(long, conflicts_with = "watch")]
    pub ready: bool,
}

/// Runs the command.
///
/// # Errors
/// The first request to the daemon fails.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    client::block_on(async {
        if args.ready {
            return check_ready(&args.admin.endpoint).await;
        }
        let polling = Polling { count: if args.watch { None } else { Some(1) }, redraw: args.watch };
        let show =
            |state: &DaemonState, text: &str| if args.json { text.to_owned() } else { describe(state) };
        let state = screen::poll(&args.admin, polling, show).await?;
        let is_well = state.not_ready.is_empty() && state.degraded.is_empty();
        Ok(ExitCode::from(if is_well { 0 } else { EXIT_NO }))
    })
}

async fn check_ready(endpoint: &client::Endpoint) -> anyhow::Result<ExitCode> {
    let url = format!("{}/readyz", endpoint.base()?);
    let answer = endpoint.http()?.get(&url).send().await.map_err(|error| client::no_answer(&url, &error))?;
    let code = match answer.status().as_u16() {
        200 => 0,
        503 => EXIT_NO,
        other => anyhow::bail!("{url} answered {other}; give --admin a daemon's admin address"),
    };
    outln!("{}", answer.text().await?);
    Ok(ExitCode::from(code))
}

/// Formats the status in three paragraphs, the most urgent first: health, the cluster's parts, and policies.
fn describe(state: &DaemonState) -> String {
    let paragraphs = [
        [health(state), warnings(state), overview(state), waits(state)].concat(),
        [store(state), caps(state), peers(state), gateways(state), replicas(state), raft(state)].concat(),
        [traffic(state), policies(state), buckets(state)].concat(),
    ];
    paragraphs.join("\n").trim_end().to_owned()
}

fn health(state: &DaemonState) -> String {
    let (me, what, release) = (&state.region, witness(state, &state.region), &state.version);
    let mut out =
        format!("region   {me}{what} of {}, quorate {release}, {}\n", state.cluster, headline(state));
    for degradation in state.degraded.iter().skip(1) {
        // Writing to a String does not fail.
        let _ = writeln!(out, "degraded {}", degradation.detail);
    }
    for denials in &state.lawful_denials {
        let _ = writeln!(out, "denying  {}", printable(&denials.detail));
    }
    out
}

/// One line that names every region in trouble.
fn overview(state: &DaemonState) -> String {
    let trouble = |(name, region): (&String, &RegionView)| {
        if !region.reachable {
            return Some(format!("; {name} does not answer"));
        }
        (!region.said.not_ready.is_empty()).then(|| format!("; {name} is not ready"))
    };
    let troubles: Vec<String> = state.regions.iter().filter_map(trouble).collect();
    let all = state.regions.len();
    format!(
        "cluster  {} of {all} regions are ready{}\n",
        all.saturating_sub(troubles.len()),
        troubles.concat()
    )
}

fn witness(state: &DaemonState, name: &str) -> &'static str {
    if state.regions.get(name).is_some_and(|region| region.witness) { " (witness)" } else { "" }
}

fn raft(state: &DaemonState) -> String {
    let mut out = String::new();
    let raft = &state.raft;
    let is_cut_off = state.regions.get(&state.region).is_some_and(|region| !region.said.quorum);
    let _ = writeln!(
        out,
        "raft     {}{}, leader {}, term {}, applied {} of {}, clock {} s (heard {} ms ago), epoch {}",
        raft.role,
        if is_cut_off { " without a majority" } else { "" },
        raft.leader.as_deref().unwrap_or("none"),
        raft.term,
        raft.applied,
        raft.last,
        raft.tau_us / 1_000_000,
        raft.age_ms,
        raft.epoch,
    );
    let others = [("learners", &raft.learners), ("leaving", &raft.leaving)];
    let others = others.iter().filter(|(_, names)| !names.is_empty());
    let others: String = others.map(|(what, names)| format!("; {what} {}", names.join(", "))).collect();
    let voters: Vec<String> =
        raft.voters.iter().map(|name| format!("{name}{}", witness(state, name))).collect();
    let _ = writeln!(out, "members  voters {}{others}", voters.join(", "));
    // Hint at `promote`, since an interrupted `quorate region add` leaves a Raft learner behind.
    let may_vote = |name: &&String| !name.ends_with(STANDBY_SUFFIX) && raft.voters.len() < VOTERS_MAX;
    for name in raft.learners.iter().filter(may_vote) {
        let _ = writeln!(out, "         {name} has no vote; `quorate region promote {name}` gives it one");
    }
    out
}

fn store(state: &DaemonState) -> String {
    let mut out = String::new();
    let store = &state.store;
    let attached = if store.attached { "attached" } else { "DETACHED" };
    let _ = write!(out, "store    {}, {attached}", store.kind);
    if let Some(rtt) = store.rtt_us {
        let _ = write!(out, ", {}.{:03} ms", rtt / 1_000, rtt % 1_000);
    }
    if let Some(placement) = &store.placement {
        let _ = write!(out, ", placement by {placement}");
    }
    let _ = writeln!(out, "{}", store.why.as_ref().map(|why| format!(": {why}")).unwrap_or_default());
    for away in &store.away {
        let _ = writeln!(out, "         AWAY {away}");
    }
    out
}

fn caps(state: &DaemonState) -> String {
    let mut out = String::new();
    for (CapState { cap, used, limit }, title) in
        state.caps.iter().zip(["full"].into_iter().chain(repeat("")))
    {
        let (name, percent) = (printable(cap), used.saturating_mul(100) / limit.max(&1));
        let _ = writeln!(out, "{title:<8} {name:<16} {percent:>3}%, {used} of {limit}");
    }
    out
}

fn peers(state: &DaemonState) -> String {
    let mut out = String::new();
    for peer in &state.peers {
        let rtt = peer.rtt_us.map_or("-".to_owned(), |us| format!("{}.{} ms", us / 1_000, us % 1_000 / 100));
        let how = if peer.reachable { "reachable" } else { "UNREACHABLE" };
        let notes = state.regions.get(&peer.region).map(peer_notes).unwrap_or_default();
        let why = peer.why.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        let (name, address, release) = (&peer.region, &peer.address, peer_release(state, &peer.region));
        let _ = writeln!(out, "peer     {name:<16} {how}, round trip {rtt}, {address}{release}{notes}{why}");
    }
    out
}

fn traffic(state: &DaemonState) -> String {
    let mut out = String::new();
    for (name, region) in state.regions.iter().filter(|(_, region)| !region.witness) {
        let RequestRates { admitted, denied } = region.requests.unwrap_or_default();
        let old = if region.reachable { "" } else { " (when last heard)" };
        let _ = writeln!(out, "passes   {name:<16} admits {}, denies {}{old}", rate(admitted), rate(denied));
    }
    out
}

fn gateways(state: &DaemonState) -> String {
    let mut out = String::new();
    for gateway in &state.gateways {
        let _ = writeln!(out, "gateway  {}", printable(&gateway.to_string()));
    }
    out
}

fn buckets(state: &DaemonState) -> String {
    let mut out = String::new();
    if !state.buckets.is_empty() {
        let _ = writeln!(out, "buckets  (tokens in this region; lease: tokens a second, burst)");
    }
    for bucket in state.buckets.iter().take(BUCKETS_SHOWN) {
        let unit = state.unit_of(&bucket.policy);
        let tokens = |micro: i64| unit.map_or_else(|| tokens(micro), |unit| unit.millionths(micro));
        let lease = bucket.lease.as_ref().map_or("none".to_owned(), |l| {
            format!("{} /s, {}, {} ms left", tokens(l.rate), tokens(l.burst), l.left_ms)
        });
        let what = printable(if bucket.what.is_empty() { &bucket.bucket } else { &bucket.what });
        let _ = writeln!(
            out,
            "  {:<24} {what:<34} holds {} of {}, lease {lease}",
            bucket.policy,
            tokens(bucket.level.0),
            tokens(bucket.cap.0)
        );
    }
    if state.buckets.len() > BUCKETS_SHOWN || state.buckets_more {
        let _ = writeln!(out, "  (more)");
    }
    out
}

/// The lines about what needs an operator: the warnings of all regions, pending changes, and the tokens that
/// quotas withhold.
fn warnings(state: &DaemonState) -> String {
    let others = state.regions.iter().filter(|(_, region)| region.reachable && !region.me);
    let others =
        others.flat_map(|(name, region)| region.said.warnings.iter().map(move |w| format!("{name}: {w}")));
    let mut lines: Vec<_> =
        state.warnings.iter().cloned().chain(others).map(|w| format!("warning  {w}")).collect();
    lines.extend(state.layout_changes.iter().map(|change| format!("change   {change}")));
    lines.extend(state.withheld.iter().take(WITHHELD_SHOWN).map(|part| format!("withheld {part}")));
    if let more @ 1.. = state.withheld_count.saturating_sub(WITHHELD_SHOWN) {
        lines.push(format!("         and {more} more: `quorate withheld list`"));
    }
    if state.withheld.iter().any(|part| part.can_be_given_back) {
        lines.push("         `quorate withheld give-back --all --reason WHY` gives it back".into());
    }
    lines.iter().map(|line| format!("{}\n", printable(line))).collect()
}

/// A line for each policy. If there are too many, only the busiest are shown.
fn policies(state: &DaemonState) -> String {
    let mut out = format!("policies version {}\n", state.policies_version);
    let mut shown: Vec<_> = state.policies.iter().collect();
    if shown.len() > POLICIES_SHOWN {
        shown.sort_by_key(|policy| std::cmp::Reverse(policy.admitted.saturating_add(policy.denied)));
    }
    for PolicyState { name, mode, limit, admitted, denied, would_deny, shadow, plan_limits, .. } in
        shown.into_iter().take(POLICIES_SHOWN)
    {
        let denied =
            if *shadow { format!("in shadow, would deny {would_deny}") } else { format!("denied {denied}") };
        let _ = writeln!(out, "  {name:<24} {mode:<12} {limit:<20} admitted {admitted}, {denied}");
        for (plan, limit) in plan_limits {
            let _ = writeln!(out, "    plan {plan:<30} {limit}");
        }
    }
    if let more @ 1.. = state.policies.len().saturating_sub(POLICIES_SHOWN) {
        let _ = writeln!(out, "  and {more} with less traffic: `quorate policies show`");
    }
    out
}

/// A line for each region that has replicas, and one for each replica of the answering region.
fn replicas(state: &DaemonState) -> String {
    let mut out = String::new();
    for (name, region) in state.regions.iter().filter(|(_, region)| region.said.replica_count > 0) {
        if !region.reachable {
            let _ = writeln!(
                out,
                "replicas {name:<16} unknown; it had {} when last heard",
                region.said.replica_count
            );
            continue;
        }
        let releases: BTreeSet<_> = region.said.replicas.iter().map(|r| &*r.version).collect();
        let _ = writeln!(
            out,
            "replicas {name:<16} {} of {} ready, quorate {}",
            region.said.replicas_ready,
            region.said.replica_count,
            printable(&Vec::from_iter(releases).join(" and "))
        );
        for replica in region.said.replicas.iter().filter(|_| region.me) {
            let _ = writeln!(
                out,
                "  {:<24} {}, quorate {}, policies version {}, allows {} and denies {} requests/s",
                printable(&replica.name),
                if replica.ready { "ready" } else { "NOT READY" },
                printable(&replica.version),
                replica.policies_version,
                replica.allowed_per_s,
                replica.denied_per_s
            );
        }
    }
    out
}

/// The lines that say what percentage of the last minute's decisions did not wait for a lease, in all
/// reachable regions. There is one line for all policies together, and one for each policy that had waits. If
/// requests were denied within their limit, a line shows their number instead, since a quick denial is no
/// success.
fn waits(state: &DaemonState) -> String {
    let add = |sums: [u64; 3], more: [u64; 3]| [0, 1, 2].map(|at| sums[at].saturating_add(more[at]));
    let is_heard = |name: &String| state.regions.get(name).is_some_and(|region| region.reachable);
    let counts = |traffic: &TrafficState| {
        let heard = traffic.regions.iter().filter(|(name, _)| is_heard(name));
        heard.map(|(_, part)| [part.decisions, part.waited, part.lawful_denied]).fold([0; 3], add)
    };
    let line = |what: &str, [all, waited, denied]: [u64; 3]| {
        // Rounded down, so that 100% means that no request waited.
        let permille = all.saturating_sub(waited).saturating_mul(1_000).checked_div(all)?;
        let result = match denied {
            0 => format!("{}.{}% decided without waiting", permille / 10, permille % 10),
            _ => format!("denied within the limit: {denied}"),
        };
        Some(format!("waits    {what:<16} {result}; {waited} of {all} waited in the last minute\n"))
    };
    let total = ("all policies", state.traffic.values().map(counts).fold([0; 3], add));
    let policies = state.traffic.iter().map(|(name, traffic)| (name.as_str(), counts(traffic)));
    let troubled = policies.filter(|(_, [_, waited, denied])| *waited > 0 || *denied > 0);
    std::iter::once(total).chain(troubled).filter_map(|(what, counts)| line(what, counts)).collect()
}

/// The text that names a peer's Quorate version in the peer's status line. Empty until the peer has reported.
fn peer_release(state: &DaemonState, peer: &str) -> String {
    match state.regions.get(peer).map_or("", |region| &region.said.version) {
        "" => String::new(),
        version => format!(", quorate {}", printable(version)),
    }
}

/// The end of the status's first line: `ready`, or the gravest problems.
fn headline(state: &DaemonState) -> String {
    let not_ready =
        (!state.not_ready.is_empty()).then(|| format!("NOT READY: {}", state.not_ready.join("; ")));
    let degraded = state.degraded.first().map(|gravest| format!("DEGRADED: {}", gravest.detail));
    let problems: Vec<String> = not_ready.into_iter().chain(degraded).collect();
    if problems.is_empty() { "ready".into() } else { problems.join("; ") }
}

/// The problems in a peer's latest report; empty for a healthy peer.
fn peer_notes(region: &RegionView) -> String {
    let Some(age) = region.age_ms else { return String::new() };
    let store = &region.said.store;
    let store = match (store.attached, &store.why) {
        (true, _) => String::new(),
        (false, why) => format!(", store DETACHED: {}", why.as_deref().unwrap_or("it is not attached")),
    };
    let ready = if region.said.not_ready.is_empty() { "" } else { ", NOT READY" };
    let old = if region.reachable { String::new() } else { format!(", last heard {} s ago", age / 1_000) };
    format!("{ready}{store}{old}")
}

/// Formats micro-tokens as tokens with two decimals, rounded down.
fn tokens(micro: i64) -> String {
    let sign = if micro < 0 { "-" } else { "" };
    let hundredths = micro.div_euclid(10_000).unsigned_abs();
    format!("{sign}{}.{:02}", hundredths / 100, hundredths % 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_paragraph_names_every_region_in_trouble() {
        let state = serde_json::json!({
            "region": "a", "cluster": "prod", "version": "0.4.0",
            "regions": {
                "a": { "reachable": true },
                "b": { "reachable": true, "said": { "not_ready": ["no store"] } },
                "c": {},
            },
        });
        let expected = "\
region   a of prod, quorate 0.4.0, ready
cluster  1 of 3 regions are ready; b is not ready; c does not answer";
        let text = describe(&serde_json::from_value(state).unwrap());
        assert_eq!(text.split("\n\n").next(), Some(expected));
    }

    #[test]
    fn waits_are_summed_over_the_reachable_regions() {
        let state = serde_json::json!({
            "regions": { "a": { "reachable": true }, "b": { "reachable": true }, "cut-off": {} },
            "traffic": {
                "calm": { "regions": { "a": { "decisions": 99_960 } } },
                "new": { "regions": {
                    "a": { "decisions": 30, "waited": 3 },
                    "b": { "decisions": 10, "waited": 2 },
                    "cut-off": { "decisions": 500, "waited": 500 },
                } },
            },
        });
        let expected = "\
waits    all policies     99.9% decided without waiting; 5 of 100000 waited in the last minute
waits    new              87.5% decided without waiting; 5 of 40 waited in the last minute
";
        assert_eq!(waits(&serde_json::from_value(state).unwrap()), expected);
        assert_eq!(waits(&DaemonState::default()), "");
    }

    #[test]
    fn tokens_keep_their_sign_and_round_down() {
        assert_eq!(tokens(1_259_999), "1.25");
        assert_eq!(tokens(0), "0.00");
        assert_eq!(tokens(-1), "-0.01");
        assert_eq!(tokens(-250_000), "-0.25");
        assert_eq!(tokens(-1_250_000), "-1.25");
    }
}
