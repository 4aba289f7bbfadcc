//! Prints the limits imported from envoyproxy/ratelimit ("upstream") as a policy file.

use super::convert::{Converted, ConvertedLimit, RuleKind};
use crate::print::{Quoted, key_match};
use quorate_quota::limit::{Period, Unit};
use std::fmt::Write as _;
use std::path::Path;

/// Options for the generated policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Style {
    pub limits: LimitStyle,
    pub sharing: GeneratedMode,
}

/// The kind of limit that an upstream `requests_per_unit` becomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitStyle {
    /// A token bucket if the unit is a second, otherwise a fixed-window quota.
    Auto,
    /// A fixed-window quota, as upstream.
    Quota,
    /// A token bucket that holds one window's requests.
    TokenBucket,
}

/// The `mode` of every generated policy, with its related settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GeneratedMode {
    /// Denies requests while a region's store is unavailable.
    Strict,
    /// Overshoots by up to 10%, and allows requests while a region's store is unavailable.
    Approximate,
    /// Allows requests while a region's store is unavailable.
    Split,
}

pub(super) fn write(files: &[&Path], converted: &Converted, style: Style) -> String {
    let mut text = String::new();
    let names: Vec<String> = files.iter().map(|file| one_line(&file.display().to_string())).collect();
    let _ = writeln!(text, "# Written by `quorate import envoy-ratelimit` from {}.", names.join(", "));
    for line in differences(&converted.limits, style) {
        let _ = writeln!(text, "# {line}");
    }
    for unsupported in &converted.unsupported {
        let _ = writeln!(
            text,
            "# NOT carried over: {}: {}.",
            one_line(&unsupported.location.to_string()),
            one_line(&unsupported.problem)
        );
    }
    for location in &converted.unreachable {
        let location = one_line(&location.to_string());
        let why =
            "that service never reaches it, because an earlier value with a `*` takes all that it matches";
        let _ = writeln!(text, "# Left out: {location}: {why}.");
    }
    if converted.limits.is_empty() {
        text.push_str("policies: []\n");
        return text;
    }
    text.push_str("policies:\n");
    for limit in &converted.limits {
        policy(&mut text, limit, style);
    }
    text
}

/// The differences from upstream's behaviour that affect these limits.
fn differences(limits: &[ConvertedLimit], style: Style) -> Vec<String> {
    let limited: Vec<(u32, Unit)> = limits
        .iter()
        .filter_map(|limit| match limit.kind {
            RuleKind::Limited { amount: amount @ 1.., unit, .. } => Some((amount, unit)),
            _ => None,
        })
        .collect();
    let mut lines = Vec::new();
    if !limited.is_empty() {
        lines.push("What is different from there (docs/migration.md says more):".to_owned());
        lines
            .push("- A limit holds for all regions together; there, for all that count in one Redis.".into());
        lines.push(
            "- A request that one limit refuses is charged against none; there it is charged against all."
                .into(),
        );
        lines.push(match style.sharing {
            GeneratedMode::Strict => {
                "- While a region's store does not answer, its requests are denied; there Envoy lets them through unless \
                 `failure_mode_deny` is set. `--mode approximate` lets them through."
                    .into()
            }
            GeneratedMode::Approximate | GeneratedMode::Split => {
                "- While a region's store does not answer, its requests are let through, as Envoy does there unless \
                 `failure_mode_deny` is set."
                    .into()
            }
        });
    }
    if limited.iter().any(|(amount, unit)| is_bucket(*amount, *unit, style.limits)) {
        lines.push(
            "- There, windows are fixed. A token bucket that holds one window's requests admits no more than they around a \
             turn, and gives them back steadily, not all at the turn."
                .into(),
        );
    }
    if limits.iter().any(|limit| limit.kind == RuleKind::Mask) {
        lines.push(
            "- Policies without a limit stand where a more exact descriptor kept requests from a less exact one's limit."
                .into(),
        );
    }
    lines
}

fn policy(text: &mut String, limit: &ConvertedLimit, style: Style) {
    let _ = writeln!(text, "  # {}", one_line(&limit.location.to_string()));
    for note in &limit.notes {
        let _ = writeln!(text, "  # {}", one_line(note));
    }
    let _ = writeln!(text, "  - name: {}", Quoted(&limit.name));
    let _ = writeln!(text, "    domain: {}", Quoted(&limit.domain));
    let matches: Vec<String> = limit.matches.iter().map(key_match).collect();
    let _ = writeln!(text, "    match: [{}]", matches.join(", "));
    if !limit.replaces.is_empty() {
        let _ = writeln!(
            text,
            "    replaces: {}",
            crate::print::list(limit.replaces.iter().map(|name| Quoted(name)))
        );
    }
    let RuleKind::Limited { amount, unit, shadow } = limit.kind else {
        let why = if limit.kind == RuleKind::Mask { " # out of reach of less exact limits" } else { "" };
        let _ = writeln!(text, "    unlimited: true{why}");
        return;
    };
    let (limit_yaml, note) = limit_yaml(amount, unit, style.limits);
    let _ = writeln!(
        text,
        "    limit: {limit_yaml}{}",
        note.map(|note| format!(" # {note}")).unwrap_or_default()
    );
    match style.sharing {
        // A limit of zero needs no pool and no wait.
        _ if amount == 0 => text.push_str("    mode: split\n"),
        GeneratedMode::Strict => text.push_str("    mode: strict\n"),
        GeneratedMode::Approximate => {
            text.push_str("    mode: approximate\n    max_overshoot: 10%\n    on_store_failure: allow\n");
        }
        GeneratedMode::Split => text.push_str("    mode: split\n    on_store_failure: allow\n"),
    }
    if shadow {
        text.push_str("    shadow: true\n");
    }
}

/// The YAML for a limit, and an optional comment on it.
fn limit_yaml(amount: u32, unit: Unit, limits: LimitStyle) -> (String, Option<&'static str>) {
    if !is_bucket(amount, unit, limits) {
        // Fixed lengths align to the Unix epoch, as upstream does. Calendar weeks, months and years do not.
        let by_length = Period::Length { seconds: u32::try_from(unit.seconds()).unwrap_or(u32::MAX) };
        let (per, note) = match unit {
            Unit::Week => {
                (by_length, Some("a week, counted from the epoch, as there; `week` begins on Mondays"))
            }
            Unit::Month => {
                (by_length, Some("30 days, counted from the epoch, as there; `month` is the calendar's"))
            }
            Unit::Year => {
                (by_length, Some("365 days, counted from the epoch, as there; `year` is the calendar's"))
            }
            Unit::Second | Unit::Minute | Unit::Hour | Unit::Day | Unit::Quarter => {
                (Period::Calendar(unit), None)
            }
        };
        return (format!("{{ quota: {amount}, per: {per} }}"), note);
    }
    let (suffix, units) = rate_unit(unit);
    let note = "the rate is rounded down: there is no longer unit of time for one than a day";
    let note = (!amount.is_multiple_of(units)).then_some(note);
    (format!("{{ rate: {}/{suffix}, burst: {amount} }}", amount / units), note)
}

/// Whether the limit is written as a token bucket instead of a quota. A limit of zero denies everything in
/// either form. A rate that would round down to zero becomes a quota.
fn is_bucket(amount: u32, unit: Unit, limits: LimitStyle) -> bool {
    match limits {
        _ if amount == 0 => true,
        LimitStyle::Auto => unit == Unit::Second,
        LimitStyle::Quota => false,
        LimitStyle::TokenBucket => amount >= rate_unit(unit).1,
    }
}

/// The suffix of the rate unit to use, and how many such units make up `unit`.
const fn rate_unit(unit: Unit) -> (&'static str, u32) {
    match unit {
        Unit::Second | Unit::Minute | Unit::Hour | Unit::Day => (unit.suffix(), 1),
        Unit::Week => (Unit::Day.suffix(), 7),
        Unit::Month => (Unit::Day.suffix(), 30),
        Unit::Quarter => (Unit::Day.suffix(), 90),
        Unit::Year => (Unit::Day.suffix(), 365),
    }
}

/// Replaces control characters, so that `text` fits in a YAML comment.
fn one_line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}
