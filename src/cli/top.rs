//! `quorate top`: shows the busiest buckets live, with their traffic in each region.

use super::client;
use super::screen::{self, Polling, rate};
use quorate_logging::text::printable;
use quorate_server::state::{DaemonState, HotBucket, RegionView, amount_text};
use serde_json::json;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::ExitCode;

/// The widest bucket description, in characters.
const DESCRIPTION_MAX: usize = 40;

/// Show the busiest buckets of all regions, live: admitted, denied and remaining tokens
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The admin listener
    #[command(flatten)]
    pub admin: client::AdminArgs,
    /// Print one line of JSON every second
    #[arg(long)]
    pub json: bool,
    /// Exit after N updates [default: run until interrupted]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
    /// Show at most N buckets
    #[arg(long, value_name = "N", default_value_t = 20)]
    pub rows: usize,
    /// Show only this policy's buckets
    #[arg(long, value_name = "NAME")]
    pub policy: Option<String>,
}

/// Runs the command.
///
/// # Errors
/// The first request to the daemon fails.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    client::block_on(async {
        let polling = Polling { count: args.count, redraw: !args.json };
        let describe = |state: &DaemonState, _: &str| {
            let hottest = state.hottest.iter();
            let wanted =
                hottest.filter(|hot| args.policy.as_ref().is_none_or(|policy| *policy == hot.policy));
            let shown: Vec<&HotBucket> = wanted.take(args.rows).collect();
            if args.json { to_json(state, &shown) } else { to_table(state, &shown) }
        };
        screen::poll(&args.admin, polling, describe).await?;
        Ok(ExitCode::SUCCESS)
    })
}

fn to_json(state: &DaemonState, hottest: &[&HotBucket]) -> String {
    let region = |(name, region): (&String, &RegionView)| {
        (name.clone(), json!({"reachable": region.reachable, "age_ms": region.age_ms}))
    };
    let regions: BTreeMap<_, _> = state.regions.iter().map(region).collect();
    json!({"now_ms": state.now_ms, "region": state.region, "regions": regions, "hottest": hottest})
        .to_string()
}

fn to_table(state: &DaemonState, hottest: &[&HotBucket]) -> String {
    let mut out = String::new();
    let unreachable: Vec<String> =
        state.regions.iter().filter(|(_, r)| !r.reachable).map(unreachable_note).collect();
    let second = state.now_ms / 1_000 % 86_400;
    // Writing to a String does not fail.
    let _ = write!(
        out,
        "{:02}:{:02}:{:02} UTC  {} from {}, {} regions",
        second / 3_600,
        second / 60 % 60,
        second % 60,
        state.cluster,
        state.region,
        serving(state).count()
    );
    let is_alone = state.regions.values().any(|region| region.me && !region.said.quorum);
    let _ = match (unreachable.join(", "), is_alone) {
        (names, _) if names.is_empty() => writeln!(out),
        (names, true) => writeln!(out, "; this region is CUT OFF from {names}"),
        (names, false) => writeln!(out, "; CUT OFF: {names}"),
    };
    let what =
        |hot: &HotBucket| truncate(&printable(if hot.what.is_empty() { &hot.bucket } else { &hot.what }));
    let wide = |least: usize, all: &mut dyn Iterator<Item = usize>| all.max().unwrap_or(0).max(least);
    let bucket_width = wide(6, &mut hottest.iter().map(|hot| what(hot).chars().count()));
    let policy_width = wide(6, &mut hottest.iter().map(|hot| hot.policy.chars().count()));
    let _ = write!(
        out,
        "{:<bucket_width$}  {:<policy_width$}  {:>9}  {:>9}",
        "BUCKET", "POLICY", "ADMITTED", "DENIED"
    );
    let has_shadows = hottest.iter().any(|hot| hot.shadow);
    out.push_str(if has_shadows { "  WOULD DENY" } else { "" });
    for name in serving(state) {
        let _ = write!(out, "  {name:>24}");
    }
    out.push('\n');
    for hot in hottest {
        let unit = state.unit_of(&hot.policy);
        let rate = |milli: u64| match unit {
            Some(unit) => format!("{}/s", unit.millionths(i128::from(milli) * 1_000)),
            None => rate(milli),
        };
        let (admitted, denied, would_deny) = match hot.shadow {
            true => (hot.admitted.saturating_add(hot.denied), "-".into(), rate(hot.denied)),
            false => (hot.admitted, rate(hot.denied), "-".into()),
        };
        let _ = write!(
            out,
            "{:<bucket_width$}  {:<policy_width$}  {:>9}  {:>9}",
            what(hot),
            hot.policy,
            rate(admitted),
            denied
        );
        if has_shadows {
            let _ = write!(out, "  {would_deny:>10}");
        }
        for name in serving(state) {
            let words = hot.regions.get(name).and_then(|part| {
                let left = match part.remaining? {
                    u64::MAX => "no limit".to_owned(),
                    left => format!("left {}", amount_text(unit, left)),
                };
                Some(match hot.shadow {
                    true => format!("{} {left}", rate(part.admitted.saturating_add(part.denied))),
                    false => format!("{} -{} {left}", rate(part.admitted), rate(part.denied)),
                })
            });
            let words = words.as_deref().unwrap_or("-");
            let _ = write!(out, "  {words:>24}");
        }
        out.push('\n');
    }
    if hottest.is_empty() {
        out.push_str("no bucket has had demand within the last minute\n");
    }
    out.truncate(out.trim_end().len());
    out
}

/// The regions that serve callers, which excludes witnesses.
fn serving(state: &DaemonState) -> impl Iterator<Item = &String> {
    state.regions.iter().filter(|(_, region)| !region.witness).map(|(name, _)| name)
}

fn unreachable_note((name, region): (&String, &RegionView)) -> String {
    match region.age_ms {
        Some(age) => format!("{name} (last heard {} s ago)", age / 1_000),
        None => format!("{name} (never heard)"),
    }
}

fn truncate(text: &str) -> String {
    if text.chars().count() <= DESCRIPTION_MAX {
        return text.to_owned();
    }
    text.chars().take(DESCRIPTION_MAX - 1).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_server::state::HotRegion;

    fn state() -> DaemonState {
        let view = |reachable, age_ms| RegionView { reachable, age_ms, ..RegionView::default() };
        let part = HotRegion { admitted: 9_500, denied: 250, remaining: Some(7), ..HotRegion::default() };
        DaemonState {
            cluster: "prod".into(),
            region: "us-east".into(),
            now_ms: 3_661_000,
            regions: [("eu-west".into(), view(false, Some(12_300))), ("us-east".into(), view(true, Some(0)))]
                .into(),
            hottest: vec![HotBucket {
                policy: "tenant-requests".into(),
                what: format!("tenant=\x1b[31m{}", "x".repeat(60)),
                admitted: 9_500,
                denied: 250,
                regions: [("us-east".into(), part)].into(),
                ..HotBucket::default()
            }],
            ..DaemonState::default()
        }
    }

    #[test]
    fn prints_one_line_per_bucket() {
        let state = state();
        let text = to_table(&state, &state.hottest.iter().collect::<Vec<_>>());
        let lines: Vec<&str> = text.lines().collect();
        let head = "01:01:01 UTC  prod from us-east, 2 regions; CUT OFF: eu-west (last heard 12 s ago)";
        assert_eq!(lines[0], head);
        assert_eq!(lines.len(), 3, "{text}");
        let words: Vec<&str> = lines[2].split_whitespace().skip(1).collect();
        assert_eq!(words, ["tenant-requests", "9.5/s", "0.250/s", "-", "9.5/s", "-0.250/s", "left", "7"]);
        let shadow = to_table(&state, &[&HotBucket { shadow: true, ..state.hottest[0].clone() }]);
        let [head, row] = [1, 2].map(|at| Vec::from_iter(shadow.lines().nth(at).unwrap().split_whitespace()));
        assert_eq!(
            (&head[2..6], &row[2..5]),
            (&["ADMITTED", "DENIED", "WOULD", "DENY"][..], &["9.7/s", "-", "0.250/s"][..])
        );
        let mut free = state.hottest[0].clone();
        free.regions.values_mut().for_each(|part| part.remaining = Some(u64::MAX));
        assert!(to_table(&state, &[&free]).ends_with("9.5/s -0.250/s no limit"));
        assert!(!text.contains('\x1b') && lines[2].contains('…'), "{text}");
        assert!(to_table(&state, &[]).ends_with("no bucket has had demand within the last minute"));
    }

    #[test]
    fn json_is_one_line() {
        let state = state();
        let text = to_json(&state, &state.hottest.iter().collect::<Vec<_>>());
        assert!(!text.contains('\n'));
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(value["hottest"][0]["regions"]["us-east"]["remaining"], 7);
        assert_eq!(value["regions"]["eu-west"]["reachable"], false);
    }
}
