//! Shared by the three bound invariants: turns a limit into a [`Bound`] and describes its worst window.

use super::spans::{Spans, after_loss, cut_off};
use super::verdict::{Breach, Verdict};
use crate::figures::{count, seconds, span, tokens};
use crate::oracle::{History, LimitVersion, Mode, Outcome, Renewal, Request, WatchedLimit};
use crate::windows::{Admitted, Bound, Step, Window};
use quorate_quota::amount::{MICROS_PER_SECOND, Micros, Rate, Tokens};
use quorate_quota::lease_times::LEASE_MAX;
use quorate_quota::policy::OnStoreFailure;
use quorate_quota::verdict::Reason;
use std::collections::BTreeSet;

/// Checks the global bound of each limit that `covers` accepts. `none` is the reason given if there is no
/// such limit.
pub(super) fn check(history: &History, covers: impl Fn(&WatchedLimit) -> bool, none: &str) -> Verdict {
    let mut found = Findings::default();
    for (limit, watched) in history.limits.iter().enumerate().filter(|(_, watched)| covers(watched)) {
        found.check_global(history, limit, watched);
    }
    found.verdict(none)
}

pub(super) fn ever_in_mode(watched: &WatchedLimit, mode: Mode) -> bool {
    watched.editions.iter().any(|version| version.mode == mode)
}

/// The bound for all regions together. With `on_partition: local` it grows by the limit for each region that
/// is cut off, until the bucket would have filled again. With `allow_and_count` it does so for a minute
/// after a region may have lost its data.
pub(crate) fn global_bound(history: &History, watched: &WatchedLimit) -> Bound {
    let counts = |version: &LimitVersion| version.on_store_failure == OnStoreFailure::AllowAndCount;
    let local = watched.editions.iter().filter(|version| version.is_local() || counts(version));
    let fills = local.map(|version| version.rate.time_for(version.burst).unwrap_or(LEASE_MAX).min(LEASE_MAX));
    let Some(tail) = fills.max() else { return steps(watched, |version| (version.rate, version.cap())) };
    let cut_off = Vec::from_iter((0..history.regions.len()).map(|region| cut_off(history, region, tail)));
    let lost = Vec::from_iter((0..history.regions.len()).map(|region| after_loss(history, region)));
    let edges =
        cut_off.iter().chain(&lost).flat_map(Spans::iter).flat_map(|(from, to)| [from, to + Micros(1)]);
    let times = BTreeSet::from_iter(edges.chain(watched.editions.iter().map(|version| version.from)));
    let step_at = |from: Micros| {
        let version = watched.version_at(from)?;
        let open =
            cut_off.iter().filter(|_| version.is_local()).chain(lost.iter().filter(|_| counts(version)));
        let open = open.filter(|spans| spans.overlaps(from, from));
        let limit = open
            .fold((version.rate, version.cap()), |(rate, cap), _| (rate + version.rate, cap + version.burst));
        Some(step(from, version, limit))
    };
    Bound::new(times.into_iter().filter(|at| *at < Micros::MAX).filter_map(step_at).collect())
}

/// The admitted requests of a limit, in one region or in all. No bound covers those that its policy lets pass
/// without a store.
pub(crate) fn admitted(history: &History, limit: usize, region: Option<usize>) -> Vec<Admitted> {
    let is_exempt = |number: usize, request: &Request| {
        let version = history.limits.get(limit).and_then(|watched| watched.version_at(request.sent));
        version.is_some_and(|version| version.on_store_failure.allows())
            && history.objections_to(number).iter().any(|said| said.reason == Reason::StoreUnavailable)
    };
    admitted_if(history, limit, |number, r| {
        region.is_none_or(|region| r.region == region) && !is_exempt(number, r)
    })
}

pub(super) fn admitted_if(
    history: &History,
    limit: usize,
    counts: impl Fn(usize, &Request) -> bool,
) -> Vec<Admitted> {
    let requests = history.requests.iter().enumerate().filter(|(number, r)| {
        r.limit == limit && r.outcome == Outcome::Allowed && r.cost.is_positive() && counts(*number, r)
    });
    requests.map(|(_, r)| Admitted { sent: r.sent, answered: r.answered, cost: r.cost }).collect()
}

/// The bound for one region: its share while the mode is split, otherwise the whole limit.
pub(super) fn region_bound(watched: &WatchedLimit, region: usize) -> Bound {
    steps(watched, |version| match version.mode {
        Mode::Split => version.share_max(region),
        Mode::Strict | Mode::Approximate => (version.rate, version.cap()),
    })
}

fn steps(watched: &WatchedLimit, of: impl Fn(&LimitVersion) -> (Rate, Tokens)) -> Bound {
    Bound::new(watched.editions.iter().map(|version| step(version.from, version, of(version))).collect())
}

/// A quota that comes back may be spent twice in quick succession, and once more in each further window.
fn step(from: Micros, version: &LimitVersion, (rate, cap): (Rate, Tokens)) -> Step {
    match version.renewal {
        None => Step { from, rate, cap },
        Some(Renewal::Fixed { length, .. } | Renewal::Sliding { length }) => {
            Step { from, rate: Rate(cap.mul_div(MICROS_PER_SECOND, length.0).0), cap: cap + cap }
        }
    }
}

/// The worst window of each bound checked.
#[derive(Debug, Default)]
pub(super) struct Findings {
    bounds_checked: usize,
    requests: usize,
    /// The window that came closest to its bound without exceeding it, and the name of that bound.
    closest: Option<(Window, String)>,
    broken: Vec<(Window, Breach)>,
}

impl Findings {
    pub(super) fn check_global(&mut self, history: &History, limit: usize, watched: &WatchedLimit) {
        let admitted = admitted(history, limit, None);
        self.requests += admitted.len();
        self.add(&global_bound(history, watched), &admitted, limit, None, &format!("`{}`", watched.name));
    }

    pub(super) fn check_region(
        &mut self,
        history: &History,
        limit: usize,
        watched: &WatchedLimit,
        region: usize,
    ) {
        let admitted = admitted(history, limit, Some(region));
        let name = history.regions.get(region).map_or_else(|| format!("region {region}"), Clone::clone);
        let what = format!("`{}` in {name}", watched.name);
        self.add(&region_bound(watched, region), &admitted, limit, Some(region), &what);
    }

    pub(super) fn verdict(mut self, none: &str) -> Verdict {
        if self.bounds_checked == 0 {
            return Verdict::NotApplicable { why: none.into() };
        }
        self.broken.sort_by_key(|(window, _)| std::cmp::Reverse(window.excess));
        let breaches = self.broken.drain(..).map(|(_, breach)| breach).collect();
        Verdict::from_breaches(breaches, || Verdict::Held { detail: self.how_close() })
    }

    fn add(&mut self, bound: &Bound, admitted: &[Admitted], limit: usize, region: Option<usize>, what: &str) {
        self.bounds_checked += 1;
        let Some(worst) = bound.worst(admitted) else { return };
        if worst.excess > 0 {
            let detail = describe_breach(&worst, admitted, what);
            let span = (worst.opens, worst.closes);
            self.broken.push((worst, Breach { detail, span, limit: Some(limit), region }));
        } else if self.closest.as_ref().is_none_or(|(closest, _)| worst.excess > closest.excess) {
            self.closest = Some((worst, what.into()));
        }
    }

    fn how_close(&self) -> String {
        let Some((window, what)) = &self.closest else { return "nothing was admitted".into() };
        format!(
            "closest in {} of {what}: {} of {} tokens of burst in use, {} to spare; {} admitted in all",
            span((window.opens, window.closes)),
            tokens(window.used()),
            tokens(window.cap),
            tokens(-window.excess()),
            count(self.requests, "request"),
        )
    }
}

fn describe_breach(window: &Window, admitted: &[Admitted], what: &str) -> String {
    let held = window.admitted(admitted);
    format!(
        "{what} admitted {} tokens within {}; burst {} and what flows in that time allow {}: {} too many",
        tokens(held),
        seconds(window.length()),
        tokens(window.cap),
        tokens(held - window.excess()),
        tokens(window.excess()),
    )
}
