//! The sections of the HTML report, from top to bottom.

use super::customers;
use super::data::embed;
use super::escape::escape;
use super::lanes::{by_time, lanes};
use super::limit_charts::charts;
use super::prices::{self, Headline};
use super::series::Bins;
use super::text::{causes, woke_late};
use crate::audit::Audit;
use crate::figures::{count, seconds, span, tokens};
use crate::invariants::{Breach, Judgement, Verdict, pricing};
use crate::oracle::{History, LimitVersion, LogLevel, Mode};
use quorate_quota::amount::{Rate, Tokens};
use std::fmt::Write;

/// Further limits start collapsed, unless they have a breach.
const LIMITS_OPEN: usize = 2;
const LOG_LINES_MAX: usize = 60;

pub(super) fn page(history: &History, judged: &[Judgement]) -> String {
    let (data, kept) = embed(history, judged);
    let (bins, prices) = (Bins::of(history), pricing::of(history));
    let body = [
        header(history),
        Headline::of(history, judged, &prices).html(),
        replay(history),
        prices::section(&[(None, &prices)]),
        history.ledger.iter().map(|ledger| customers::section(&Audit::of(ledger))).collect(),
        promises(judged),
        denials(history),
        timeline(history, judged, &bins),
        limits(history),
        remarks(history),
        footer(history, kept),
    ];
    document(&history.run.title, &body, &data)
}

/// The whole file. `data` follows the visible sections.
pub(super) fn document(title: &str, body: &[String], data: &str) -> String {
    format!(
        "<!doctype html>\n<html lang=en>\n<meta charset=utf-8>\n<meta name=viewport content=\"width=device-width,initial-scale=1\">\n\
         <meta name=color-scheme content=\"light dark\">\n<meta http-equiv=Content-Security-Policy content=\"default-src 'none'; \
         style-src 'unsafe-inline'; script-src 'unsafe-inline'\">\n<title>{} · Quorate chaos</title>\n<style>\n{}</style>\n\
         <main>\n{}</main>\n{data}\n<script>\n{}</script>\n</html>\n",
        escape(title),
        include_str!("report.css"),
        body.join("\n"),
        include_str!("report.js"),
    )
}

fn header(history: &History) -> String {
    let run = &history.run;
    let figures = [
        seconds(history.end),
        count(history.regions.len(), "region"),
        count(history.limits.len() + history.ledger.as_ref().map_or(0, |own| own.buckets.len()), "limit"),
        count(
            history.requests.len() + history.ledger.as_ref().map_or(0, |own| own.calls().count()),
            "request",
        ),
        count(history.faults.len(), "fault"),
    ];
    format!(
        "<header><p class=product>Quorate chaos report</p><h1>{}</h1><p>{}</p><p class=figures>{}</p></header>",
        escape(&run.title),
        escape(&run.about),
        escape(&figures.join(" · ")),
    )
}

pub(super) fn replay(history: &History) -> String {
    if history.run.replay.is_empty() {
        return String::new();
    }
    format!(
        "<div class=replay><span>Replay</span><code id=replay>{}</code><button type=button id=copy>Copy</button></div>",
        escape(&history.run.replay)
    )
}

pub(super) fn promises(judged: &[Judgement]) -> String {
    let mut out = String::from(
        "<section><h2>Promises</h2><table class=promises><thead><tr><th>Verdict<th>Promise<th>What was seen</thead><tbody>",
    );
    for judged in judged {
        let (class, word) = match judged.verdict {
            Verdict::Held { .. } => ("held", "✓ Kept"),
            Verdict::Broken { .. } if judged.is_pass_mark() => ("broken", "✗ FAILED"),
            Verdict::Broken { .. } => ("broken", "✗ BROKEN"),
            Verdict::NotApplicable { .. } => ("none", "– Not judged"),
        };
        let _ = write!(
            out,
            "<tr class={class}><td><b class=word>{word}</b><td><b>{}</b><p>{}</p><td>{}",
            escape(&judged.name),
            escape(&judged.promise),
            findings(&judged.verdict)
        );
    }
    out.push_str("</tbody></table></section>");
    out
}

fn denials(history: &History) -> String {
    let items: String =
        causes(history).iter().map(|cause| format!("<li>{}", with_code_spans(cause))).collect();
    if items.is_empty() {
        return items;
    }
    format!("<section><h2>All denials, by reason</h2><ul class=remarks>{items}</ul></section>")
}

fn findings(verdict: &Verdict) -> String {
    let breaches = verdict.breaches();
    if breaches.is_empty() {
        return with_code_spans(&verdict.detail());
    }
    let item = |breach: &Breach| {
        format!("<li><b>{}</b> {}", escape(&span(breach.span)), with_code_spans(&breach.detail))
    };
    let shown: String = breaches.iter().take(5).map(item).collect();
    let more = breaches.len().saturating_sub(5);
    let more = if more == 0 { String::new() } else { format!("<li>and {more} more") };
    format!("<ul class=breaches>{shown}{more}</ul>")
}

/// Escapes text and renders the parts between backticks as code.
pub(super) fn with_code_spans(text: &str) -> String {
    let parts = text.split('`').enumerate();
    let part = |(i, part): (usize, &str)| match i % 2 {
        0 => escape(part),
        _ => format!("<code>{}</code>", escape(part)),
    };
    parts.map(part).collect()
}

fn timeline(history: &History, judged: &[Judgement], bins: &Bins) -> String {
    let breaches: Vec<&Breach> = judged.iter().flat_map(|j| j.verdict.breaches()).collect();
    let mut out = format!("<section><h2>What happened</h2>{}", lanes(history, judged, bins.end));
    for limit in 0..history.limits.len() {
        let broken = breaches.iter().any(|breach| breach.limit == Some(limit));
        if history.newcomers.contains(&limit) && !broken {
            continue;
        }
        let open = if limit < LIMITS_OPEN || broken { " open" } else { "" };
        let name = escape(&history.limits[limit].name);
        let _ = write!(out, "<details class=limit{open}><summary><h3>{name}</h3></summary>");
        out.push_str(&charts(history, limit, &breaches, bins));
        out.push_str("</details>");
    }
    out.push_str(&fault_list(history));
    out.push_str("</section>");
    out
}

fn fault_list(history: &History) -> String {
    if history.faults.is_empty() {
        return String::new();
    }
    let open = if history.faults.len() <= 15 { " open" } else { "" };
    let mut out = format!(
        "<details class=faults{open}><summary><h3>{}</h3></summary><ol>",
        count(history.faults.len(), "fault")
    );
    for fault in by_time(history) {
        let when = match fault.to {
            Some(to) if to == fault.from => format!("at {}", seconds(fault.from)),
            Some(to) => span((fault.from, to)),
            None => format!("from {} on, never ended", seconds(fault.from)),
        };
        let names = fault.regions.iter().map(|r| history.regions.get(*r).map_or("?", String::as_str));
        let mut notes: Vec<String> = vec![names.collect::<Vec<_>>().join(", ")];
        notes.extend(fault.disables.then(|| "disabled".into()));
        notes.extend(fault.isolates.then(|| "without a quorum".into()));
        notes.retain(|note| !note.is_empty());
        let _ = write!(
            out,
            "<li><b>{}</b> {} <span class=unit>{}</span>",
            escape(&when),
            escape(&fault.what),
            escape(&notes.join("; "))
        );
    }
    out.push_str("</ol></details>");
    out
}

/// The table of every limit's versions.
fn limits(history: &History) -> String {
    if history.limits.is_empty() {
        return String::new();
    }
    let mut out = String::from(
        "<section><h2>Limits</h2><div class=scroll><table class=limits><thead><tr><th>Limit<th>From<th>Mode<th>Rate<th>Burst\
         <th>Overshoot<th>Reserve of each region (rate, burst)</thead><tbody>",
    );
    for (_, watched) in (0..).zip(&history.limits).filter(|(limit, _)| !history.newcomers.contains(limit)) {
        for version in &watched.editions {
            let _ = write!(out, "<tr><td>{}{}", escape(&watched.name), row(history, version));
        }
    }
    out.push_str("</tbody></table></div></section>");
    out
}

fn row(history: &History, version: &LimitVersion) -> String {
    if version.is_unlimited() {
        return format!("<td>{}<td>unlimited<td><td><td><td>", seconds(version.from));
    }
    let mode = match version.mode {
        Mode::Strict => "strict",
        Mode::Approximate => "approximate",
        Mode::Split => "split",
    };
    let on_partition = version.on_partition.map_or(String::new(), |value| format!(", {}", value.name()));
    let changing = if version.changing { ", changing" } else { "" };
    let rate = |rate: Rate| tokens(Tokens(rate.0));
    let reserve = |(name, (r, burst)): (&String, &(Rate, Tokens))| {
        format!("{} {}/s, {}", escape(name), rate(*r), tokens(*burst))
    };
    let reserves: Vec<_> = history.regions.iter().zip(&version.reserves).map(reserve).collect();
    format!(
        "<td>{}<td>{mode}{on_partition}{changing}<td>{}/s<td>{}<td>{}<td>{}",
        seconds(version.from),
        rate(version.rate),
        tokens(version.burst),
        tokens(version.overshoot),
        reserves.join(" · ")
    )
}

/// The sections with notes, answer reasons and log lines.
pub(super) fn remarks(history: &History) -> String {
    let mut out = String::new();
    let late = woke_late(history);
    if !history.notes.is_empty() || late.is_some() {
        let notes = late.iter().chain(&history.notes);
        let notes: String = notes.map(|note| format!("<li>{}", escape(note))).collect();
        let _ = write!(out, "<section><h2>Remarks</h2><ul class=remarks>{notes}</ul></section>");
    }
    if history.reasons.iter().any(|reasons| !reasons.is_empty()) {
        out.push_str("<section><h2>Answers</h2><div class=scroll><table class=limits><thead><tr><th>Region<th>Reasons given</thead><tbody>");
        for (name, reasons) in history.regions.iter().zip(&history.reasons) {
            let counts: Vec<_> =
                reasons.iter().map(|(reason, n)| format!("{} {n}", escape(reason))).collect();
            let _ = write!(out, "<tr><td>{}<td>{}", escape(name), counts.join(" · "));
        }
        out.push_str("</tbody></table></div></section>");
    }
    if !history.logs.is_empty() {
        out.push_str(&logs(history));
    }
    out
}

fn logs(history: &History) -> String {
    let mut lines: Vec<_> = history.logs.iter().collect();
    lines.sort_by_key(|line| (std::cmp::Reverse(line.level), line.region, std::cmp::Reverse(line.count)));
    let mut out = String::from("<section><h2>What the daemons logged</h2><ul class=remarks>");
    for line in lines.iter().take(LOG_LINES_MAX) {
        let (class, word) = match line.level {
            LogLevel::Warn => ("warn", "WARN"),
            LogLevel::Error => ("bad", "ERROR"),
            LogLevel::Panic => ("bad", "PANIC"),
        };
        let region = history.regions.get(line.region).map_or("?", String::as_str);
        let times = if line.count == 1 { String::new() } else { format!(" ({} times)", line.count) };
        let expected = if line.expected { " <span class=unit>expected</span>" } else { "" };
        let _ = write!(
            out,
            "<li><b class={class}>{word}</b> {}: <code>{}</code>{times}{expected}",
            escape(region),
            escape(&line.text)
        );
    }
    if lines.len() > LOG_LINES_MAX {
        let _ = write!(out, "<li>and {} more", lines.len() - LOG_LINES_MAX);
    }
    out.push_str("</ul></section>");
    out
}

fn footer(history: &History, kept: usize) -> String {
    let all = history.requests.len();
    let data = if history.ledger.is_some() {
        "The application's ledger is not in this file, but <code>--keep</code> saves it.".into()
    } else if kept == all {
        "The whole history is in this file.".into()
    } else {
        format!(
            "{} of {all} requests are in this file: the run was too long for all of them.",
            count(kept, "request")
        )
    };
    format!(
        "<footer><p>A request is decided at some moment between its sending and its answer; what is uncertain counts in favour of \
         what is tested. Times are true time since the run began.</p><p>{data} <a id=download hidden>Download it as JSON</a></p>\
         <p>quorate-chaos {}</p></footer>",
        env!("CARGO_PKG_VERSION")
    )
}
