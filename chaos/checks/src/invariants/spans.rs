//! Sets of time spans, such as when a region was disabled or partitioned.

use crate::oracle::{FaultSpan, History};
use quorate_quota::amount::Micros;

/// Failures that are at most this far apart are reported as one breach.
const BREACH_GAP: Micros = Micros::seconds(1);

/// A fault and the loss of a quorum that it causes are recorded at most this far apart.
const SAME_FAULT: Micros = Micros::seconds(1);
/// The time in which connected regions find a leader.
const ELECTION: Micros = Micros::seconds(5);
/// `local` begins once a lease request has taken this long, at the soonest.
const LATE: Micros = Micros::millis(750);
/// For this long after data loss, `allow_and_count` admits the limit on each daemon.
const AFTER_LOSS: Micros = Micros::seconds(60);

/// Sorted, disjoint, closed intervals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Spans(Vec<(Micros, Micros)>);

impl Spans {
    pub(super) fn new(spans: impl IntoIterator<Item = (Micros, Micros)>) -> Self {
        let mut spans: Vec<_> = spans.into_iter().collect();
        spans.sort_unstable();
        let mut merged: Vec<(Micros, Micros)> = Vec::new();
        for (from, to) in spans {
            match merged.last_mut() {
                Some(last) if from <= last.1 => last.1 = last.1.max(to),
                _ => merged.push((from, to)),
            }
        }
        Self(merged)
    }

    /// Whether any span overlaps `from..=to`.
    pub(super) fn overlaps(&self, from: Micros, to: Micros) -> bool {
        let first = self.0.partition_point(|span| span.1 < from);
        self.0.get(first).is_some_and(|span| span.0 <= to)
    }

    pub(super) fn end(&self) -> Option<Micros> {
        self.0.last().map(|span| span.1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Micros, Micros)> {
        self.0.iter().copied()
    }
}

/// When a region was disabled or still restarting.
pub(super) fn disabled(history: &History, region: usize) -> Spans {
    let restart = history.params.restart;
    let faults = history.faults.iter().filter(|f| f.disables && f.regions.contains(&region));
    Spans::new(faults.map(|f| (f.from, end(f) + restart)))
}

/// When a region may have been making up for lost data.
pub(super) fn after_loss(history: &History, region: usize) -> Spans {
    let faults = history.all_faults().filter(|f| f.may_lose_data() && f.regions.contains(&region));
    Spans::new(faults.map(|f| (f.from, end(f) + history.params.restart + AFTER_LOSS)))
}

/// When a region had no quorum or was still catching up.
pub(super) fn isolated(history: &History, region: usize, catch_up: Micros) -> Spans {
    let faults = history.faults.iter().filter(|f| f.isolates && f.regions.contains(&region));
    Spans::new(faults.map(|f| (f.from, end(f) + catch_up)))
}

/// When a region may have acted as if it were cut off, each time with a `tail`.
///
/// Any fault may cost every region its leader until the next is elected. Beyond that it concerns the regions
/// that it leaves without a quorum, or if there are none, those that it names. A busy machine can also make
/// the leader slow. That shows in a region's log, and in [how long callers wait](slow_leases).
pub(super) fn cut_off(history: &History, region: usize, tail: Micros) -> Spans {
    let isolates_some = |fault: &FaultSpan| {
        let mut isolations = history.all_faults().filter(|other| other.isolates);
        isolations.any(|other| other.from <= fault.from + SAME_FAULT && end(fault) <= end(other) + SAME_FAULT)
    };
    let faults = history.all_faults().map(|fault| {
        let is_concerned = fault.regions.contains(&region) && (fault.isolates || !isolates_some(fault));
        (fault.from, if is_concerned { end(fault) } else { fault.from } + ELECTION + tail)
    });
    let logged = history.late_leases.iter().filter(|(of, _)| *of == region).map(|(_, span)| *span);
    let slow = slow_leases(history).chain(logged);
    Spans::new(faults.chain(slow.map(|(from, to)| (from, to + ELECTION + tail))))
}

/// How often a region has logged a late lease request during the run that no fault explains.
#[must_use]
pub fn late_without_fault(history: &History) -> usize {
    let faults = with_elections(history.all_faults());
    let spans = history.late_leases.iter().map(|(_, span)| *span);
    spans.filter(|&(from, to)| to >= Micros::ZERO && !faults.overlaps(from, to)).count()
}

/// Each fault, with an election after it.
fn with_elections<'a>(faults: impl IntoIterator<Item = &'a FaultSpan>) -> Spans {
    Spans::new(faults.into_iter().map(|fault| (fault.from, end(fault) + ELECTION)))
}

/// When leases came late without a fault. Only newcomers show that, since they wait for nothing else.
fn slow_leases(history: &History) -> impl Iterator<Item = (Micros, Micros)> {
    let faults = with_elections(&history.faults);
    let waits = history
        .requests
        .iter()
        .filter(|r| history.newcomers.contains(&r.limit))
        .map(|r| (r.sent, r.answered));
    waits.filter(move |&(from, to)| to - from >= LATE && !faults.overlaps(from, to))
}

/// When any fault was active or this limit's policy was changing.
pub(super) fn disturbed(history: &History, limit: usize) -> Spans {
    let faults = history.faults.iter().map(|f| (f.from, end(f)));
    let editions = history.limits.get(limit).map_or(&[][..], |watched| &watched.editions);
    let changes = editions.windows(2).map(|pair| {
        let begun = if pair[0].changing { pair[0].from } else { pair[1].from };
        (begun, pair[1].from)
    });
    let under_way = editions.last().filter(|last| last.changing).map(|last| (last.from, Micros::MAX));
    Spans::new(faults.chain(changes).chain(under_way))
}

/// Neighbouring spans merged into one, with the total of their values.
#[derive(Debug)]
pub(super) struct Joined<F> {
    pub(super) span: (Micros, Micros),
    pub(super) total: F,
}

/// Merges spans that are at most [`BREACH_GAP`] apart. They must be sorted by start.
pub(super) fn join<F>(
    found: impl IntoIterator<Item = ((Micros, Micros), F)>,

    mut add: impl FnMut(&mut F, F),
) -> Vec<Joined<F>> {
    let mut joined: Vec<Joined<F>> = Vec::new();
    for (span, total) in found {
        match joined.last_mut() {
            Some(last) if span.0 - last.span.1 <= BREACH_GAP => {
                last.span.1 = last.span.1.max(span.1);
                add(&mut last.total, total);
            }
            _ => joined.push(Joined { span, total }),
        }
    }
    joined
}

fn end(fault: &FaultSpan) -> Micros {
    fault.to.unwrap_or(Micros::MAX)
}

#[cfg(test)]
mod tests {
    use super::super::synthetic::*;
    use super::*;
    use crate::oracle::{Mode, Outcome};

    #[test]
    fn overlapping_spans_merge() {
        let spans = Spans::new([(ms(5), ms(9)), (ms(0), ms(2)), (ms(2), ms(3)), (ms(6), ms(7))]);
        assert_eq!(spans, Spans(vec![(ms(0), ms(3)), (ms(5), ms(9))]));
        assert!(
            spans.overlaps(ms(3), ms(4))
                && spans.overlaps(ms(4), ms(5))
                && !spans.overlaps(Micros(3_001), Micros(4_999))
        );
        assert_eq!(spans.end(), Some(ms(9)));
    }

    #[test]
    fn only_a_newcomer_s_long_wait_shows_a_slow_leader() {
        let mut history = history_of(2, Vec::new());
        history.add_request(0, ms(1_000), ms(1_700), Outcome::Allowed);
        history.add_request(0, ms(20_000), ms(20_800), Outcome::Allowed);
        assert_eq!(cut_off(&history, 1, ms(0)), Spans::default());
        history.newcomers.insert(0);
        assert_eq!(cut_off(&history, 1, ms(0)), Spans(vec![(ms(20_000), ms(25_800))]));
    }

    #[test]
    fn a_late_lease_that_no_caller_saw_concerns_only_its_region() {
        let history = History { late_leases: vec![(1, (ms(3_000), ms(3_000)))], ..history_of(2, Vec::new()) };
        assert_eq!(cut_off(&history, 0, ms(0)), Spans::default());
        assert_eq!(cut_off(&history, 1, ms(0)), Spans(vec![(ms(3_000), ms(8_000))]));
        assert_eq!(late_without_fault(&history), 1);
    }

    #[test]
    fn a_change_of_policy_disturbs_from_when_it_is_sent() {
        let changing = LimitVersion { changing: true, ..version(1_000, Mode::Strict, 1, 1) };
        let old_and_new = [version(0, Mode::Strict, 1, 1), version(5_000, Mode::Strict, 1, 1)];
        let [old, new] = old_and_new;
        let mut history = history_of(1, vec![old.clone(), changing.clone(), new]);
        assert_eq!(disturbed(&history, 0), Spans(vec![(ms(1_000), ms(5_000))]));
        history.limits[0].editions = vec![old, changing];
        assert_eq!(disturbed(&history, 0).end(), Some(Micros::MAX), "the change has not settled");
    }
}
