//! Checks exactly that every window of T seconds admits at most `cap + rate·T`.
//!
//! A request is admitted between its sending and its answer, so [`Bound`] counts it only in windows that
//! contain both. That raises no false alarm, but can miss a breach smaller than the requests in flight at the
//! window's ends. The worst window always opens at a sending and closes at an answer, and all such windows
//! are checked.
//!
//! A changing limit is a list of steps. A window's refill is the integral of the rate, and its cap is the
//! largest among the steps it overlaps.

use quorate_quota::amount::{Micros, Rate, Tokens};

/// One admitted request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Admitted {
    pub sent: Micros,
    pub answered: Micros,
    /// Always positive.
    pub cost: Tokens,
}

/// A limit that applies until the next step begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// When the step begins. The first step also applies before that.
    pub from: Micros,
    pub rate: Rate,
    pub cap: Tokens,
}

/// A limit over time.
#[derive(Clone, Debug, Default)]
pub struct Bound {
    steps: Vec<Step>,
    /// The total refill at the start of each step.
    refilled: Vec<PicoTokens>,
}

/// A window of time, compared with the bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    pub opens: Micros,
    pub closes: Micros,
    pub cap: Tokens,
    /// Admitted tokens minus the bound. A positive excess is a breach.
    pub excess: PicoTokens,
}

/// Millionths of a micro-token: the exact product of a rate and a time in microseconds.
pub type PicoTokens = i128;
const PICOS_PER_MICRO: PicoTokens = 1_000_000;
/// Less than any real value, but far enough from the minimum that sums do not overflow.
const ABSENT: PicoTokens = PicoTokens::MIN / 4;

impl Bound {
    /// `steps` must be sorted by [`Step::from`].
    #[must_use]
    pub fn new(steps: Vec<Step>) -> Self {
        let mut refilled: Vec<PicoTokens> = steps.iter().take(1).map(|_| 0).collect();
        let mut sum = 0;
        for pair in steps.windows(2) {
            sum += refill(pair[0].rate, pair[1].from - pair[0].from);
            refilled.push(sum);
        }
        Self { steps, refilled }
    }

    /// The non-empty window with the largest excess.
    #[must_use]
    pub fn worst(&self, admitted: &[Admitted]) -> Option<Window> {
        let mut worst: Option<Window> = None;
        self.each_closing(admitted, |excess, window| {
            if worst.is_none_or(|w| excess > w.excess) {
                worst = Some(window());
            }
        });
        worst
    }

    /// For each answer in time order, visits the excess of the worst window that closes there, and a function
    /// that finds that window. Of simultaneous answers, only the last visit counts them all.
    ///
    /// An answered request counts in every window that opens at or before its sending. The tree tracks the
    /// sum from each opening and the worst of them, so n² windows take O(n log n) steps.
    pub fn each_closing(
        &self,
        admitted: &[Admitted],
        mut visit: impl FnMut(PicoTokens, &dyn Fn() -> Window),
    ) {
        if self.steps.is_empty() {
            return;
        }
        let mut openings: Vec<&Admitted> = admitted.iter().collect();
        openings.sort_unstable_by_key(|request| request.sent);
        let mut closings: Vec<(Micros, usize)> =
            openings.iter().enumerate().map(|(index, request)| (request.answered, index)).collect();
        closings.sort_unstable();

        let mut tree = SuffixSumTree::new(openings.len());
        let mut step = 0;
        for (closes, index) in closings {
            let now = self.step_at(closes);
            if now != step {
                step = now;
                tree.reset_offsets(|index| self.offset(openings[index].sent, step));
            }
            let request = openings[index];
            tree.insert(
                index,
                PicoTokens::from(request.cost.0) * PICOS_PER_MICRO,
                self.offset(request.sent, step),
            );
            let excess = tree.max() - self.refilled_until(closes);
            visit(excess, &|| {
                let opens = openings[tree.index_of_max()].sent;
                Window { opens, closes, cap: self.cap(opens, step), excess }
            });
        }
    }

    fn refilled_until(&self, at: Micros) -> PicoTokens {
        let i = self.step_at(at);
        self.refilled[i] + refill(self.steps[i].rate, at - self.steps[i].from)
    }

    /// The part of a window's excess that depends on its opening: the refill until then, minus the cap.
    fn offset(&self, opens: Micros, closing_step: usize) -> PicoTokens {
        self.refilled_until(opens) - PicoTokens::from(self.cap(opens, closing_step).0) * PICOS_PER_MICRO
    }

    /// The largest cap among the steps that a window overlaps, including at its ends.
    fn cap(&self, opens: Micros, closing_step: usize) -> Tokens {
        let first = self.steps.partition_point(|step| step.from < opens).saturating_sub(1);
        let touched = self.steps.get(first..=closing_step).unwrap_or_default();
        touched.iter().map(|step| step.cap).max().unwrap_or_default()
    }

    /// The last step that has begun.
    fn step_at(&self, at: Micros) -> usize {
        self.steps.partition_point(|step| step.from <= at).saturating_sub(1)
    }
}

impl Window {
    #[must_use]
    pub fn length(&self) -> Micros {
        self.closes - self.opens
    }

    /// The excess, rounded up to micro-tokens.
    #[must_use]
    pub fn excess(&self) -> Tokens {
        let up = -(-self.excess).div_euclid(PICOS_PER_MICRO);
        Tokens(i64::try_from(up).unwrap_or(if up > 0 { i64::MAX } else { i64::MIN }))
    }

    /// The burst in use: admitted tokens minus the window's refill.
    #[must_use]
    pub fn used(&self) -> Tokens {
        self.cap + self.excess()
    }

    /// The tokens certainly admitted within the window.
    #[must_use]
    pub fn admitted(&self, admitted: &[Admitted]) -> Tokens {
        let inside = admitted.iter().filter(|a| a.sent >= self.opens && a.answered <= self.closes);
        inside.map(|a| a.cost).sum()
    }
}

fn refill(rate: Rate, time: Micros) -> PicoTokens {
    PicoTokens::from(rate.0) * PicoTokens::from(time.0)
}

/// A segment tree over numbers that are inserted one by one, each with an offset.
///
/// It tracks the maximum, over the inserted numbers, of `offset + sum of all numbers from this index on`.
struct SuffixSumTree {
    leaves: usize,
    nodes: Vec<Node>,
    present: Vec<bool>,
}

/// The sum and that maximum for one subtree.
#[derive(Clone, Copy)]
struct Node {
    sum: PicoTokens,
    max: PicoTokens,
}

impl SuffixSumTree {
    fn new(len: usize) -> Self {
        let leaves = len.next_power_of_two();
        Self { leaves, nodes: vec![Node { sum: 0, max: ABSENT }; 2 * leaves], present: vec![false; len] }
    }

    fn insert(&mut self, index: usize, number: PicoTokens, offset: PicoTokens) {
        self.present[index] = true;
        let mut node = self.leaves + index;
        self.nodes[node] = Node { sum: number, max: number + offset };
        while node > 1 {
            node /= 2;
            self.join(node);
        }
    }

    /// Recomputes the offset of every inserted number.
    fn reset_offsets(&mut self, offset: impl Fn(usize) -> PicoTokens) {
        for (index, _) in self.present.iter().enumerate().filter(|(_, present)| **present) {
            let leaf = &mut self.nodes[self.leaves + index];
            leaf.max = leaf.sum + offset(index);
        }
        for node in (1..self.leaves).rev() {
            self.join(node);
        }
    }

    /// Meaningful only after the first insertion.
    fn max(&self) -> PicoTokens {
        self.nodes[1].max
    }

    fn index_of_max(&self) -> usize {
        let mut node = 1;
        while node < self.leaves {
            let right = 2 * node + 1;
            node = if self.nodes[right].max == self.nodes[node].max { right } else { 2 * node };
        }
        node - self.leaves
    }

    fn join(&mut self, node: usize) {
        let (left, right) = (self.nodes[2 * node], self.nodes[2 * node + 1]);
        self.nodes[node] = Node { sum: left.sum + right.sum, max: right.max.max(left.max + right.sum) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn admitted(history: &[(i64, i64, i64)]) -> Vec<Admitted> {
        let request = |(sent, took, cost): &(i64, i64, i64)| Admitted {
            sent: Micros::millis(*sent),
            answered: Micros::millis(sent + took),
            cost: Tokens::whole(*cost),
        };
        history.iter().map(request).collect()
    }

    fn steps(steps: &[(i64, i64, i64)]) -> Vec<Step> {
        let step = |(from, rate, cap): &(i64, i64, i64)| Step {
            from: Micros::millis(*from),
            rate: Rate::per_second(*rate),
            cap: Tokens::whole(*cap),
        };
        steps.iter().map(step).collect()
    }

    /// The reference implementation: computes the excess of every window separately.
    fn brute_force(steps: &[Step], admitted: &[Admitted]) -> Option<PicoTokens> {
        let opens = admitted.iter().map(|a| a.sent);
        let windows = opens.flat_map(|a| admitted.iter().map(move |b| (a, b.answered)));
        let holding = |(a, b): &(Micros, Micros)| admitted.iter().any(|r| r.sent >= *a && r.answered <= *b);
        windows.filter(holding).map(|(a, b)| excess(steps, admitted, a, b)).max()
    }

    fn excess(steps: &[Step], admitted: &[Admitted], a: Micros, b: Micros) -> PicoTokens {
        let (mut flow, mut cap) = (0, Tokens::ZERO);
        for (i, step) in steps.iter().enumerate() {
            let from = if i == 0 { Micros(i64::MIN / 2) } else { step.from };
            let to = steps.get(i + 1).map_or(Micros(i64::MAX / 2), |next| next.from);
            if from <= b && to >= a {
                cap = cap.max(step.cap);
                flow += refill(step.rate, (to.min(b) - from.max(a)).or_zero());
            }
        }
        let inside = admitted.iter().filter(|r| r.sent >= a && r.answered <= b);
        inside.map(|r| PicoTokens::from(r.cost.0) * PICOS_PER_MICRO).sum::<PicoTokens>()
            - flow
            - PicoTokens::from(cap.0) * PICOS_PER_MICRO
    }

    proptest! {
        #[test]
        fn the_worst_window_matches_brute_force(
            history in prop::collection::vec((0_i64..3_000, 0_i64..400, 1_i64..4), 0..50),
            mut changes in prop::collection::vec((-100_i64..3_500, 0_i64..40, 0_i64..30), 1..5),
        ) {
            changes.sort_unstable();
            changes.dedup_by_key(|(from, ..)| *from);
            let (steps, admitted) = (steps(&changes), admitted(&history));
            let worst = Bound::new(steps.clone()).worst(&admitted);
            prop_assert_eq!(worst.map(|w| w.excess), brute_force(&steps, &admitted));
            if let Some(w) = worst {
                prop_assert_eq!(excess(&steps, &admitted, w.opens, w.closes), w.excess, "the reported window has that excess");
                let allowed = -excess(&steps, &[], w.opens, w.closes);
                prop_assert_eq!(PicoTokens::from(w.admitted(&admitted).0) * PICOS_PER_MICRO - allowed, w.excess);
            }
        }
    }

    #[test]
    fn the_excess_is_zero_at_the_bound_and_positive_above_it() {
        let bound = Bound::new(steps(&[(0, 10, 3)]));
        let enough = admitted(&[(0, 0, 1), (0, 0, 1), (0, 0, 1), (100, 0, 1), (200, 0, 1)]);
        assert_eq!(bound.worst(&enough).map(|w| w.excess), Some(0));
        let too_many = admitted(&[(0, 0, 1), (0, 0, 1), (0, 0, 1), (100, 0, 1), (150, 0, 1)]);
        let worst = bound.worst(&too_many).unwrap();
        assert_eq!((worst.opens, worst.closes), (Micros(0), Micros::millis(150)));
        assert_eq!((worst.excess(), worst.used()), (Tokens(500_000), Tokens(3_500_000)));
    }

    #[test]
    fn a_request_counts_only_in_windows_that_contain_it() {
        let history = admitted(&[(0, 100, 1), (50, 100, 1)]);
        let never = Bound::new(steps(&[(0, 0, 1)]));
        assert!(never.worst(&history).unwrap().excess > 0, "both are inside 0..150 for certain");
        let slow = Bound::new(steps(&[(0, 10, 1)]));
        assert!(slow.worst(&history).unwrap().excess <= 0, "they may be 100 ms apart");
    }

    #[test]
    fn the_largest_cap_that_a_window_touches_counts() {
        let bound = Bound::new(steps(&[(0, 0, 10), (1_000, 0, 2)]));
        let across = admitted(&[(999, 0, 8), (1_001, 0, 2)]);
        assert_eq!(bound.worst(&across).unwrap().excess, 0);
        let after = admitted(&[(1_001, 0, 2), (1_002, 0, 1)]);
        assert_eq!(bound.worst(&after).unwrap().excess(), Tokens::whole(1));
    }

    #[test]
    fn nothing_admitted_has_no_worst_window() {
        assert_eq!(Bound::new(steps(&[(0, 1, 1)])).worst(&[]), None);
        assert_eq!(Bound::new(vec![]).worst(&admitted(&[(0, 0, 1)])), None);
    }
}
