//! What a fault has cost.

use crate::invariants::true_reasons::Denials;
use crate::invariants::{Invariant as _, Judgement, TrueReasons, pricing, usage_exact};
use crate::oracle::History;
use crate::prices::Prices;

/// The sum over some rounds.
#[derive(Clone, Debug, Default)]
pub struct Cost {
    pub rounds: usize,
    pub prices: Prices,
    /// The tokens by which rows of usage are below the callers' count.
    pub usage_short: i64,
    /// Those by which other rows are above it.
    pub usage_over: i64,
    pub short_rows: ShortRows,
    pub false_reasons: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShortRows {
    pub marked: usize,
    /// Their mark is from an earlier round, so it proves nothing about this one.
    pub marked_before: usize,
    pub unmarked: usize,
}

impl Cost {
    /// That of one round.
    #[must_use]
    pub fn of(history: &History, judged: &[Judgement]) -> Self {
        let mut cost = Self { rounds: 1, prices: pricing::of(history), ..Self::default() };
        for row in usage_exact::compare(history) {
            cost.usage_over += row.difference().max(0);
            cost.usage_short -= row.difference().min(0);
            match row.usage {
                _ if row.difference() >= 0 => {}
                _ if row.is_short_unmarked() => cost.short_rows.unmarked += 1,
                usage if usage.was_marked => cost.short_rows.marked_before += 1,
                _ => cost.short_rows.marked += 1,
            }
        }
        if judged.iter().any(|judged| judged.name == TrueReasons.name() && judged.verdict.is_broken()) {
            cost.false_reasons = Denials::of(history).untrue();
        }
        cost
    }
}

impl std::ops::AddAssign<&Self> for Cost {
    fn add_assign(&mut self, other: &Self) {
        self.rounds += other.rounds;
        self.prices.absorb(&other.prices);
        self.usage_short += other.usage_short;
        self.usage_over += other.usage_over;
        self.short_rows.marked += other.short_rows.marked;
        self.short_rows.marked_before += other.short_rows.marked_before;
        self.short_rows.unmarked += other.short_rows.unmarked;
        self.false_reasons += other.false_reasons;
    }
}
