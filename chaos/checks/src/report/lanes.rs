//! The timeline of faults and breaches above the charts.

use super::chart::{percent, time_axis};
use super::escape::escape;
use crate::figures::span;
use crate::invariants::Judgement;
use crate::oracle::{FaultSpan, History};
use quorate_quota::amount::Micros;
use std::fmt::Write;

/// The most lanes of labelled faults.
const LANES_MAX: usize = 8;

/// The most lanes of unlabelled faults.
const THIN_LANES_MAX: usize = 30;

/// With more faults than this, lanes are thin and unlabelled.
pub(super) const NAMED_MAX: usize = 16;

/// Draws faults and breaches as bars on the charts' time axis.
pub(super) fn lanes(history: &History, judged: &[Judgement], end: Micros) -> String {
    let thin = if history.faults.len() > NAMED_MAX { " thin" } else { "" };
    let mut out = format!("<figure class=\"chart lanes{thin}\"><figcaption><b>Faults</b>");
    out.push_str(match history.faults.len() {
        0 => " <span class=unit>none</span>",
        n if n > NAMED_MAX => " <span class=unit>darker: a region is disabled; the list is below</span>",
        _ => "",
    });
    out.push_str("</figcaption>");
    out.push_str(if history.healed.is_some() { "<div class=\"bars healing\">" } else { "<div class=bars>" });
    for judged in judged.iter().filter(|j| j.verdict.is_broken()) {
        out.push_str("<div class=lane>");
        for (i, breach) in judged.verdict.breaches().iter().enumerate() {
            let name = if i == 0 { judged.name.as_str() } else { "" };
            out.push_str(&bar("breach", breach.span, end, (name, ""), &breach.detail));
        }
        out.push_str("</div>");
    }
    for lane in assign_lanes(history, end) {
        out.push_str("<div class=lane>");
        for (number, fault) in lane {
            let name = (number.to_string(), format!(" {}", fault.what));
            let class = if fault.disables { "fault off" } else { "fault" };
            out.push_str(&bar(class, extent(fault, end), end, (&name.0, &name.1), &fault.what));
        }
        out.push_str("</div>");
    }
    if let Some(healed) = history.healed {
        let left = percent(healed, end);
        let side = if left > 80.0 { "left" } else { "right" };
        let _ = write!(out, "<b class=healed style=\"left:{left:.2}%\"><span class={side}>healed</span></b>");
    }
    let _ = write!(out, "</div>{}</figure>", time_axis(end));
    out
}

/// A labelled bar. Narrow screens hide the second part of `name`.
fn bar(class: &str, at: (Micros, Micros), end: Micros, name: (&str, &str), title: &str) -> String {
    let (left, right) = (percent(at.0, end), percent(at.1, end));
    let side = match () {
        () if right - left >= 20.0 => " inside",
        () if left > 60.0 => " before",
        () => "",
    };
    format!(
        "<div class=\"bar {class}{side}\" style=\"left:{left:.2}%;width:{:.2}%\" title=\"{}: {}\"><span>{}<span class=long>{}</span></span></div>",
        right - left,
        escape(&span(at)),
        escape(title),
        escape(name.0),
        escape(name.1)
    )
}

/// Numbers the faults and assigns them to lanes, avoiding overlaps while lanes are left.
fn assign_lanes(history: &History, end: Micros) -> Vec<Vec<(usize, &FaultSpan)>> {
    let named = history.faults.len() <= NAMED_MAX;
    let lanes_max = if named { LANES_MAX } else { THIN_LANES_MAX };
    let mut lanes: Vec<(f64, Vec<(usize, &FaultSpan)>)> = Vec::new();
    for (number, fault) in (1..).zip(by_time(history)) {
        let (from, to) = extent(fault, end);
        let (left, right) = (percent(from, end), percent(to, end));
        let is_short = named && right - left < 20.0;
        // A short bar's label needs space to its right, or to its left near the end of the run.
        let ends = if is_short && left <= 60.0 { right.max(left + 40.0) } else { right };
        let begins = if is_short && left > 60.0 { left - 40.0 } else { left };
        let free = lanes.iter().position(|(until, _)| *until <= begins);
        match free {
            Some(lane) => {
                lanes[lane].0 = ends;
                lanes[lane].1.push((number, fault));
            }
            None if lanes.len() < lanes_max => lanes.push((ends, vec![(number, fault)])),
            None => lanes[number % lanes_max].1.push((number, fault)),
        }
    }
    lanes.into_iter().map(|(_, faults)| faults).collect()
}

pub(super) fn by_time(history: &History) -> Vec<&FaultSpan> {
    let mut faults: Vec<_> = history.faults.iter().collect();
    faults.sort_by_key(|fault| fault.from);
    faults
}

pub(super) fn extent(fault: &FaultSpan, end: Micros) -> (Micros, Micros) {
    (fault.from, fault.to.unwrap_or(end))
}
