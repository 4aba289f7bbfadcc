//! The charts of one limit: traffic, burst in use, and the division of the pool.

use super::chart::{Band, Chart, Row, percent};
use super::lanes::{NAMED_MAX, extent};
use super::series::{Bins, PoolSeries, Traffic, Usage, levels, rate_and_cap_at};
use crate::figures::decimal;
use crate::invariants::Breach;
use crate::oracle::History;
use quorate_quota::amount::Micros;

/// The number of region colours in `report.css`.
pub(super) const COLOURS: usize = 9;

pub(super) fn charts(history: &History, limit: usize, breaches: &[&Breach], bins: &Bins) -> String {
    let faults = history.faults.iter().map(|f| extent(f, bins.end)).collect();
    let faults = if history.faults.len() > NAMED_MAX { union(faults) } else { faults };
    let faults = faults.into_iter().map(|span| Band { span, class: "fault" });
    let broken = breaches.iter().filter(|b| b.limit.is_none_or(|l| l == limit));
    // Shading a breach that spans the whole run would point at nothing.
    let broken = broken.filter(|b| percent(b.span.1, bins.end) - percent(b.span.0, bins.end) < 98.0);
    let broken = union(broken.map(|b| b.span).collect());
    let broken = broken.into_iter().map(|span| Band { span, class: "breach" });
    let bands: Vec<Band> = faults.chain(broken).collect();
    let traffic = Traffic::of(history, limit, bins);
    let mut charts = vec![admitted(history, limit, &traffic, bins)];
    charts.extend(refused(history, &traffic));
    charts.push(usage(history, limit, bins));
    if let Some(shares) = PoolSeries::of(history, limit, bins) {
        charts.extend(pool(history, shares));
    }
    if let Some(levels) = levels(history, limit, bins) {
        charts.push(Chart {
            title: "Tokens in each region's bucket".into(),
            note: "As its store has them: reserve and lease together.".into(),
            unit: "tokens",
            height: 120,
            stack: Vec::new(),
            lines: regions(history, levels),
            mark: None,
        });
    }
    charts.iter().map(|chart| chart.html(bins, &bands)).collect()
}

/// Merges overlapping spans, because stacked bands would hide the chart.
fn union(mut spans: Vec<(Micros, Micros)>) -> Vec<(Micros, Micros)> {
    spans.sort_unstable();
    spans.dedup_by(|next, kept| {
        let touches = next.0 <= kept.1;
        kept.1 = if touches { kept.1.max(next.1) } else { kept.1 };
        touches
    });
    spans
}

fn regions(history: &History, rows: Vec<Vec<f64>>) -> Vec<Row> {
    let named = history.regions.iter().enumerate().zip(rows);
    named.map(|((i, name), values)| Row::new(name, format!("r{}", i % COLOURS), values)).collect()
}

fn admitted(history: &History, limit: usize, traffic: &Traffic, bins: &Bins) -> Chart {
    let rate = |bin| rate_and_cap_at(history, limit, bins.begin(bin)).map_or(0.0, |(rate, _)| rate);
    Chart {
        title: "Admitted".into(),
        note:
            "By region, one on top of the other. What is above the rate for a while comes out of the burst."
                .into(),
        unit: "tokens/s",
        height: 190,
        stack: regions(history, traffic.admitted.clone()),
        lines: vec![Row::new("rate of the limit", "bound", (0..bins.count).map(rate).collect())],
        mark: None,
    }
}

fn refused(history: &History, traffic: &Traffic) -> Option<Chart> {
    let mut stack = regions(history, traffic.denied.clone());
    stack.push(Row::new("no decision (503)", "no-decision", traffic.undecided.clone()));
    stack.push(Row::new("no answer", "no-answer", traffic.unanswered.clone()));
    let any = stack.iter().any(|row| row.values.iter().any(|value| *value > 0.0));
    any.then(|| Chart {
        title: "Not admitted".into(),
        note: "Denied by region; and what got no decision or no answer at all, in any region.".into(),
        unit: "tokens/s",
        height: 110,
        stack,
        lines: Vec::new(),
        mark: None,
    })
}

fn usage(history: &History, limit: usize, bins: &Bins) -> Chart {
    let usage = Usage::of(history, limit, bins);
    let mark = usage.peak.map(|bin| {
        let (used, cap) = (usage.used[bin], usage.cap[bin]);
        let name = format!("{} of {}", decimal((used * 1e6) as i64, 1), decimal((cap * 1e6) as i64, 1));
        (bin, used, name)
    });
    let split = |on: bool| -> Vec<f64> {
        let over = |(used, cap): (&f64, &f64)| if (used > cap) == on { *used } else { 0.0 };
        usage.used.iter().zip(&usage.cap).map(over).collect()
    };
    Chart {
        title: "Burst in use".into(),
        note: "Of all windows that end at a moment, the worst: what it admitted less what the rate brought in that time. \
               Above the line the bound is broken."
            .into(),
        unit: "tokens",
        height: 140,
        stack: vec![
            Row::new("in use, worst window", "usage", split(false)),
            Row::new("above the bound", "no-bound", split(true)),
        ],
        lines: vec![Row::new("burst (and overshoot)", "bound", usage.cap)],
        mark,
    }
}

fn pool(history: &History, shares: PoolSeries) -> [Chart; 2] {
    let stack = |share: super::series::CapacitySeries| {
        let mut stack = vec![Row::new("reserved by all", "reserved", share.reserved)];
        stack.extend(
            regions(history, share.leased)
                .into_iter()
                .map(|row| Row { name: format!("lent to {}", row.name), ..row }),
        );
        stack.push(Row::new("free", "free", share.free));
        (stack, Row::new("the whole", "bound", share.whole))
    };
    let (rates, rate) = stack(shares.rate);
    let (bursts, burst) = stack(shares.burst);
    let level = Row::new("tokens in the pool", "level", shares.level);
    [
        Chart {
            title: "Who holds the rate".into(),
            note: "Reserves, leases and what is free, as a region with a quorum saw them.".into(),
            unit: "tokens/s",
            height: 130,
            stack: rates,
            lines: vec![rate],
            mark: None,
        },
        Chart {
            title: "Who holds the burst".into(),
            note: "The same for the burst, and how many tokens the pool held.".into(),
            unit: "tokens",
            height: 130,
            stack: bursts,
            lines: vec![burst, level],
            mark: None,
        },
    ]
}
