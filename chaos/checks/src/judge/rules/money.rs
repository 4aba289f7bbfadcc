//! The rules that hold where money is: overshoots, suspensions, upgrades, `on_fault: serve` and refunds.

use super::{Breach, Case, ONE, Rule, breach};
use crate::judge::books::{Books, Side};
use crate::judge::bucket::Kind;
use crate::judge::history::Request;
use crate::reference::Reference;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::verdict::Reason;

impl Case<'_> {
    /// In a calm, a region knows all but what other regions have spent of their reserves.
    pub(super) fn overshoot_in_calm(&self, cost: Tokens) -> Breach {
        let books = &self.books;
        let is_judged = self.said.reason == Reason::Ok
            && books.call.is_allowed()
            && books.is_calm()
            && !books.may_be_alone();
        let possible = self.most.left() + books.refilled_by_change() + books.reserves_elsewhere();
        breach(is_judged && cost > possible.or_zero(), Rule::NeedlessOvershoot, || {
            format!("at most {} are left, with the other regions' reserves", possible.floor())
        })
    }

    /// A suspended customer gets nothing, so its numbers say nothing either.
    pub(super) fn suspension(&self) -> Breach {
        let is_admitted = self.books.call.asked().is_some()
            && self.said.allowed
            && !self.books.bucket.policy.shadow
            && !self.books.is_in_transition();
        breach(is_admitted, Rule::AdmittedOverLimit, || "the customer is suspended".into())
    }

    /// An upgrade never denies what would have passed without it.
    pub(super) fn upgrade(&self) -> Breach {
        let (call, said) = (self.books.call, self.said);
        let cost = call.asked().filter(|_| said.reason == Reason::OverLimit)?;
        let former = self.books.bucket.without_upgrade(call.span.to)?;
        let books = Some(Books::new(&former, call)).filter(|books| !books.is_in_transition())?;
        let (_, truth) = Case::new(books, said).decision(Tokens::whole(cost))?;
        Some((Rule::DeniedByUpgrade, format!("even under the former plan {truth}")))
    }

    /// Under `on_fault: serve`, a fault explains only the denials that its terms name.
    pub(super) fn service(&self) -> Breach {
        let Self { books, said, .. } = self;
        let cost = Tokens::whole(books.call.asked()?).max(ONE);
        let must_pass = match said.reason {
            _ if said.allowed || !books.bucket.serves() => return None,
            Reason::StoreUnavailable => return Some((Rule::NotServed, "it passes without a store".into())),
            Reason::NoLease | Reason::Withheld if !books.is_in_transition() => {
                self.lawful() - books.missing_despite_serve() - self.most_kept()
            }
            _ => return None,
        };
        let needs_lease = said.reason == Reason::NoLease && books.could_not_wait() && !books.must_be_alone();
        breach(cost <= must_pass && !needs_lease, Rule::NotServed, || {
            format!("{} must pass", must_pass.floor())
        })
    }

    /// A refund gets back at most what is in use anywhere, and at least what its region has charged. Without
    /// a fault, "a region refunds only what it has charged" of a quota or a sliding limit.
    pub(super) fn not_refunded(&self) -> Breach {
        let Self { books, said, least, most, .. } = self;
        let (kind, call) = (books.bucket.kind, books.call);
        let amount = Tokens::whole(match call.request {
            Request::Check(cost @ ..0) if call.is_allowed() => -cost,
            Request::Settle { call, cost } => (books.bucket.call(call).asked()? - cost).max(0),
            _ => 0,
        });
        let is_known = !(self.is_disturbed
            || self.missing.is_positive()
            || books.is_overlapped()
            || books.bucket.policy.shadow);
        let held_here = |of: &Reference| {
            of.held().filter(|held| held.region == Some(call.region)).map(|held| held.cost).sum::<Tokens>()
        };
        let charged_here = || held_here(&books.reference(Side::MostHere));
        let is_plain = matches!(call.request, Request::Check(_))
            && books.bucket.history.is_faultless_until(call.span.to);
        let (least_room, most_room) = match (kind, call.request) {
            _ if !is_known || !amount.is_positive() => (Tokens::ZERO, amount),
            (Kind::Bucket, _) => {
                let unsure = self.reserves + books.missed_by(call) + books.refilled_by_change();
                // In a calm, only refill that it has missed makes more room.
                let is_exact = is_plain && books.is_calm();
                let above =
                    if is_exact { unsure.min(books.refill_until(call.span.to) + ONE) } else { unsure };
                (most.used() - unsure, least.used() + above)
            }
            // It frees only its own slots, and says nothing once they have slid out.
            (Kind::Sliding, Request::Settle { .. }) => (Tokens::ZERO, amount),
            (Kind::Sliding, _) if is_plain && least.held().all(|held| held.region.is_some()) => {
                (charged_here(), held_here(least))
            }
            (Kind::Sliding | Kind::Permits, _) => (charged_here(), least.used()),
            // A correction sets the one counter of a share. In a pool, a refund comes on top of it.
            _ if is_plain && books.is_split => (books.reference(Side::MostHere).used(), least.used()),
            _ if is_plain => (books.charged_here(Side::MostHere), books.charged_here(Side::Least)),
            _ => (charged_here(), least.used().max(books.used(Side::Least, call.span.from))),
        };
        // A store cannot tell the refund of a charge that it has lost from any other.
        let presumed = if books.has_lost_data_since(Micros::ZERO) { self.reserves } else { Tokens::ZERO };
        let [low, high] =
            [most_room + presumed, least_room].map(|room| (amount - room.or_zero()).or_zero().floor());
        breach(!(low..=high).contains(&said.not_refunded), Rule::WrongNotRefunded, || {
            format!("{low} to {high} are not refunded")
        })
    }
}
