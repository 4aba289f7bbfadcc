//! The rules for requests that must leave a mark, and for paused buckets.

use super::{AGREE_WITHIN, Breach, Case, ONE, Rule, breach};
use crate::judge::books::Side;
use crate::marks;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::verdict::Reason;

impl Case<'_> {
    fn cost(&self) -> Tokens {
        Tokens::whole(self.books.call.asked().unwrap_or(0))
    }

    /// The most that the request may have to leave.
    pub(super) fn most_kept(&self) -> Tokens {
        marks::tokens(self.mark.most, self.most.size, self.cost())
    }

    /// The same for its user's next request.
    pub(super) fn most_kept_next(&self) -> Tokens {
        marks::tokens(self.mark.most_next, self.most.size, self.cost())
    }

    /// What it must leave for this `part` of the burst. A region keeps only its own tokens back, so that is
    /// certain only while no other region has any beyond its reserve.
    pub(super) fn surely_kept(&self, part: f64) -> Tokens {
        let books = &self.books;
        let is_sole = books.is_split || books.earlier().all(|call| call.region == books.call.region);
        if part == 0.0 || !is_sole || self.is_disturbed || self.missing.is_positive() {
            return Tokens::ZERO;
        }
        marks::tokens(part, self.least.size - books.reserves_elsewhere(), self.cost())
    }

    /// Judges an admission that the limit itself allows.
    pub(super) fn leaves_mark(&self, cost: Tokens) -> Breach {
        let (kept, possible) = (self.surely_kept(self.mark.least), self.possible(Side::MostByBound));
        breach(kept.is_positive() && cost + kept > possible + ONE, Rule::AdmittedBelowMark, || {
            format!("it must leave {} of at most {}", kept.floor(), possible.floor())
        })
    }

    /// Judges `yielded`. Other requests may hold what is `in_doubt`.
    pub(super) fn has_to_yield(&self, cost: Tokens, in_doubt: Tokens) -> Breach {
        let (kept, lawful) = (self.most_kept(), self.lawful());
        let possible = self.possible(Side::MostHere);
        let has_room = cost.max(ONE) + kept <= lawful - in_doubt - self.missing && !self.is_disturbed;
        let false_yield = breach(!kept.is_positive() || has_room, Rule::FalseYield, || {
            format!("it must leave at most {} of {}", kept.floor(), lawful.floor())
        });
        false_yield.or_else(|| {
            breach(cost > possible && cost.is_positive(), Rule::HiddenOverLimit, || {
                format!("at most {} can pass", possible.floor())
            })
        })
    }

    pub(super) fn pause(&self) -> Breach {
        let Self { books, said, .. } = self;
        let is_known = said.reason == Reason::Paused && !self.is_disturbed && !books.is_in_transition();
        let fits_in = || match self.cost().max(ONE) + self.most_kept() + self.missing + books.in_motion() {
            needed if needed <= self.lawful() - self.reserves => Some(Micros::ZERO),
            _ if books.exceeds_next_share(self.cost()) || books.needs_top_up(self.cost()) => None,
            _ => self.latest_fit(self.cost()).map(|latest| latest + AGREE_WITHIN),
        };
        let is_in_vain = is_known
            && said.retry.is_some()
            && self.cost() > books.largest_cost()
            && !(books.may_be_alone() || self.missing.is_positive());
        let of_pause = books.bucket.pause_breach(books.call, said, is_known.then(fits_in).flatten());
        of_pause.or_else(|| breach(is_in_vain, Rule::RetryInVain, || "it can never pass".into()))
    }
}
