//! Holds what has expired of a promotion against what its customer had spent by the date.

use super::Books;
use crate::audit::{Blame, Harm};
use crate::figures::whole;
use crate::ledger::Between;
use quorate_quota::policy::{Charging, Mode};

impl Books<'_> {
    /// What the cluster says has expired. If it does not, that may be all of the promotion.
    pub(super) fn expired(&self) -> Between {
        let most = self.ledger.promotion(self.bucket).map_or(0, |promotion| promotion.amount);
        self.bucket.statement.expired.map_or(Between { least: 0, most }, Between::exactly)
    }

    /// A promotion has paid for all that credit paid before its date, and for nothing later.
    pub(super) fn expiry(&mut self) {
        let (ledger, policy, statement) = (self.ledger, self.policy, &self.bucket.statement);
        let Some((promotion, row)) = ledger.promotion(self.bucket).zip(statement.row) else { return };
        let Some(expired) = statement.expired else {
            let note =
                format!("The cluster shows no balance of `{}`, so an expiry is not judged.", policy.name);
            self.audit.unjudged.insert(note);
            return;
        };
        let (least, most) = (promotion.least_paid(), promotion.most_paid());
        let paid = promotion.amount - expired;
        let beyond_bought = row.used - (ledger.size(self.bucket, self.run()).most - promotion.amount);
        let debt = beyond_bought - paid;
        // Such credit admits no more than it has, so only settlements can leave a debt.
        let is_exact = policy.mode == Mode::Strict
            && policy.charge != Charging::Always
            && !policy.on_store_failure.allows();

        let wrongly_expired = (least - paid).max(0);
        let mut owed = debt.clamp(0, wrongly_expired);
        let lost = wrongly_expired - owed;
        if is_exact && promotion.is_settled() {
            owed = owed.max((debt - promotion.raised_later()).min(expired));
        }
        // While it settles, the promotion pays any debt.
        let may_owe =
            if is_exact { beyond_bought.min(most + promotion.raised_later()) } else { beyond_bought };
        let overspent = paid.max(beyond_bought.min(promotion.amount)) - most.max(may_owe);

        let [amount, expired, used] = [promotion.amount, expired, row.used].map(whole);
        let example = |bound: &str, spent: i64| {
            format!(
                "had spent {bound} {} of a promotion of {amount} by its date; {expired} has expired, and \
                 {used} is billed",
                whole(spent)
            )
        };
        let blame = if row.is_marked { self.blame_loss(Blame::Price) } else { Blame::Broken };
        for (harm, tokens, example) in [
            (Harm::BoughtExpired, lost, example("at least", least)),
            (Harm::DebtFromExpiry, owed, example("at least", least)),
            (Harm::ExpiredSpent, overspent, example("at most", most)),
        ] {
            if tokens > 0 {
                self.find((policy, harm, blame), tokens, example, String::new());
            }
        }
    }
}
