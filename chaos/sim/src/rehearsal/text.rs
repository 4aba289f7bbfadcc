//! The findings of a rehearsal, for a terminal.

use super::cost::Cost;
use super::findings::{Findings, Plan, VariantCosts};
use super::together::FileCosts;
use super::variants::PARTS;
use crate::replay::figures::Ratio;
use quorate_checks::audit::{Audit, Topic};
use quorate_checks::figures::count;
use quorate_checks::report::customers;
use quorate_config::decode::format_duration;
use std::time::Duration;

/// The cell of a fault that cost nothing.
const NOTHING: &str = "0";

pub fn heading(plan: &Plan, has_trace: bool) -> String {
    let traffic =
        if has_trace { "the trace, repeated" } else { "generated, at 2 to 70% of each tenant's limit" };
    format!(
        "{}{}. Each fault lasts {}. Traffic: {traffic}.\n\
         Figures cover all regions, from the fault until a minute after it. * marks the policy as written.\n",
        count(plan.regions, "simulated region"),
        if plan.regions > 1 { ", 80 ms apart" } else { "" },
        format_duration(Duration::from_secs(plan.fault_seconds)),
    )
}

pub fn policy(plan: &Plan, findings: &Findings) -> String {
    let Findings { name, limit, hit_region, tenants, requests, notes, variants } = findings;
    let (tenants, requests) = (count(*tenants, "tenant"), count(*requests, "request"));
    let mut lines = vec![format!("\n{name}: {limit} ({tenants}, {requests}; faults hit {hit_region})")];
    lines.extend(notes.iter().map(|note| format!("  {note}")));
    if findings.proves_nothing() {
        lines.push(
            "  This proves nothing: no token was within the limit. Check the costs, and the customers' limits.".into(),
        );
    } else {
        lines.push(row("", plan.faults.iter().map(|fault| fault.title().to_owned())));
        lines.push("  denied within the limit: of returning / new tenants".into());
        lines.extend(rows(findings, denied).map(|(row, _)| row));
        lines.extend(unless_nothing("requests that waited, and the longest wait", rows(findings, waited)));
        lines.extend(unless_nothing(
            "tokens above the limit: for this traffic / a greedy tenant",
            rows(findings, above),
        ));
        if variants.iter().flat_map(|of| of.faults.values()).any(|cost| cost.admitted_in_pause.is_some()) {
            lines.extend(unless_nothing("requests that passed during the pause", rows(findings, in_pause)));
        }
        lines.extend(
            variants.iter().find(|of| of.as_written).or(variants.first()).into_iter().flat_map(shares),
        );
    }
    for variant in variants {
        let broken =
            variant.faults.iter().filter_map(|(fault, cost)| Some((fault.title(), cost.broken.as_ref()?)));
        lines.extend(broken.map(|(fault, what)| format!("  BROKEN: {}, {fault}: {what}", variant.name)));
    }
    lines.join("\n") + "\n"
}

/// A row for each class of a policy with `yield` or `fair_by`. Every fault has the same ones.
fn shares(variant: &VariantCosts) -> Vec<String> {
    let Some(first) = variant.faults.values().next().filter(|cost| !cost.shares.is_empty()) else {
        return Vec::new();
    };
    let rows = first.shares.iter().enumerate().map(|(place, share)| {
        let all = variant.faults.values().map(|cost| &cost.shares[place]);
        let cells = all.map(|of| format!("{} / {}", percent(of.admitted), percent(of.admitted_by_ideal)));
        row(&label(false, &share.name), cells)
    });
    let title =
        format!("  admitted of what each class asks for: under {} / by one ideal limiter", variant.name);
    [title].into_iter().chain(rows).collect()
}

/// A table for each topic, and then each finding of the file as it is written.
pub fn together(plan: &Plan, all: &[FileCosts]) -> String {
    const TOPICS: [(Topic, &str); 5] = [
        (Topic::Requests, "failed, of the requests that the plan and the credit could pay for"),
        (Topic::Credit, "credit that was spent while the plan had room"),
        (Topic::Balances, "withheld, or wrong in balances"),
        (Topic::Rows, "bills that are wrong, or marked without need"),
        (Topic::Plans, "served above the plan and the credit"),
    ];
    let mut lines = vec![
        "\nAll policies together. An application's customers reach the end of their plans, spend credit, buy more \
         and change plans."
            .into(),
        "  A variant applies to each policy that can have it.".into(),
        row("", plan.faults.iter().map(|fault| fault.title().to_owned())),
    ];
    for (topic, title) in TOPICS {
        let rows = all.iter().map(|file| {
            let cells = || file.faults.values().map(|audit| audited(audit, topic));
            (row(&label(file.as_written, file.name), cells()), cells().any(|cell| cell != NOTHING))
        });
        match topic {
            Topic::Requests => {
                lines.extend([format!("  {title}")].into_iter().chain(rows.map(|(row, _)| row)))
            }
            _ => lines.extend(unless_nothing(title, rows)),
        }
    }
    for file in all {
        let shown = file.faults.iter().filter(|(_, audit)| file.as_written || audit.is_broken());
        for (fault, audit) in
            shown.filter(|(_, audit)| !audit.findings.is_empty() || !audit.unjudged.is_empty())
        {
            lines.push(format!("{}, {}:\n{}", file.name, fault.title(), customers::lines(audit).trim_end()));
        }
    }
    let written = all.iter().filter(|file| file.as_written).flat_map(|file| file.faults.values());
    lines.join("\n") + "\n" + &customers::remedies(written.flat_map(|audit| &audit.findings))
}

fn audited(audit: &Audit, topic: Topic) -> String {
    let count = audit.about(topic).map(|finding| finding.count as u64).sum();
    match topic {
        Topic::Requests => percent(Ratio { part: count, whole: audit.count_judged(topic) as u64 }),
        Topic::Rows => count.to_string(),
        _ => short(audit.about(topic).map(|finding| finding.tokens).sum()),
    }
}

fn label(is_as_written: bool, name: &str) -> String {
    format!("{} {name}", if is_as_written { '*' } else { ' ' })
}

pub fn legend(all: &[Findings], skipped: &[String]) -> String {
    let mut lines = vec![String::new()];
    if !skipped.is_empty() {
        lines.push(format!("No fault changes the answers of: {}.", skipped.join(", ")));
    }
    lines.push(
        "A request is within the limit if one ideal limiter admits it. \
         Rows without waits or excess are left out."
            .into(),
    );
    lines.push(
        "The greedy tenant asks every region for 1.5 times its limit, for up to a minute of the fault."
            .into(),
    );
    lines.push("`--policy NAME --variant NAME --yaml` prints a variant. Its name stands for these,".into());
    lines.push("and for `on_partition: reserve` if it has none of keep, local and split:".into());
    let used =
        || all.iter().flat_map(|findings| &findings.variants).flat_map(|variant| variant.name.split('+'));
    for (part, yaml) in PARTS.into_iter().filter(|(part, _)| used().any(|used| used == *part)) {
        let own = if part == "approximate" { " (or the policy's own)" } else { "" };
        lines.push(format!("  {part:13}{}{own}", yaml.join(", ")));
    }
    lines.join("\n") + "\n"
}

/// A row for each variant, and whether any of its faults cost something.
fn rows(findings: &Findings, cell: fn(&Cost) -> String) -> impl Iterator<Item = (String, bool)> {
    findings.variants.iter().map(move |variant| {
        let cells = || variant.faults.values().map(cell);
        (row(&label(variant.as_written, variant.name), cells()), cells().any(|cell| cell != NOTHING))
    })
}

fn unless_nothing(title: &str, rows: impl Iterator<Item = (String, bool)>) -> Vec<String> {
    let mut lines: Vec<String> = rows.filter_map(|(row, costs)| costs.then_some(row)).collect();
    lines.insert(0, format!("  {title}{}", if lines.is_empty() { ": none" } else { "" }));
    lines
}

fn row(label: &str, cells: impl Iterator<Item = String>) -> String {
    cells.fold(format!("  {label:25}"), |row, cell| format!("{row}  {cell:>13}"))
}

fn denied(cost: &Cost) -> String {
    pair(percent(cost.lawful_denied.returning), percent(cost.lawful_denied.new))
}

fn waited(cost: &Cost) -> String {
    match cost.waited.part {
        0 => NOTHING.into(),
        _ => format!("{} {:.2}s", percent(cost.waited), cost.longest_wait_ms as f64 / 1e3),
    }
}

fn above(cost: &Cost) -> String {
    pair(short(cost.tokens_above_limit), short(cost.greedy_tokens_above_limit))
}

fn in_pause(cost: &Cost) -> String {
    percent(cost.admitted_in_pause.unwrap_or_default())
}

fn pair(first: String, second: String) -> String {
    if first == NOTHING && second == NOTHING { first } else { format!("{first} / {second}") }
}

fn percent(ratio: Ratio) -> String {
    match ratio.percent() {
        _ if ratio.whole == 0 => "-".into(),
        _ if ratio.part == 0 => NOTHING.into(),
        ..0.1 => "<0.1%".into(),
        small @ ..9.95 => format!("{small:.1}%"),
        large => format!("{large:.0}%"),
    }
}

fn short(tokens: i64) -> String {
    match tokens {
        ..10_000 => tokens.to_string(),
        10_000..1_000_000 => format!("{:.0}k", tokens as f64 / 1e3),
        1_000_000..1_000_000_000 => format!("{:.1}M", tokens as f64 / 1e6),
        _ => format!("{:.1}G", tokens as f64 / 1e9),
    }
}
