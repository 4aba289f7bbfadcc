//! Holds each bucket's statement against what its customers have bought and used.

mod expiry;

use super::finding::{Blame, Finding, Harm, Topic};
use super::{Audit, advice, oversold};
use crate::figures::whole;
use crate::judge::history::Span;
use crate::judge::resized;
use crate::ledger::{Between, Bucket, Call, Ledger};
use crate::prices::is_priced;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::policy::{Charging, Division, Mode, OnStoreFailure, Policy, Share};

pub(super) fn judge(ledger: &Ledger, audit: &mut Audit) {
    for bucket in &ledger.buckets {
        let mut books = Books { ledger, bucket, policy: ledger.policy_of(bucket), audit };
        if !ledger.knows(bucket) {
            continue;
        }
        books.balance();
        books.expiry();
        // Credit behind quotas is judged with each of them.
        if ledger.plan_of(bucket).next().is_some() {
            books.credit();
        } else {
            books.rows();
            books.plan();
        }
    }
}

struct Books<'a> {
    ledger: &'a Ledger,
    bucket: &'a Bucket,
    policy: &'a Policy,
    audit: &'a mut Audit,
}

impl<'a> Books<'a> {
    /// A quota and its credit are judged together, since either may pay.
    fn rows(&mut self) {
        let ledger = self.ledger;
        let own = Vec::from_iter([self.bucket].into_iter().chain(ledger.credit_of(self.bucket)));
        let rows = Vec::from_iter(own.iter().filter_map(|bucket| bucket.statement.row));
        let mut counted: Between = match rows.len() {
            0 => return,
            read if read == own.len() => self.calls().map(|call| ledger.cost(call, self.policy)).sum(),
            _ => own.iter().filter(|bucket| bucket.statement.row.is_some()).map(|own| self.paid(own)).sum(),
        };
        counted.most += self.most_carried();
        counted.least = counted.least.max(self.least_by_other_quotas());
        self.audit.count(Topic::Rows, 1);
        let used = rows.iter().map(|row| row.used).sum();
        let is_marked = rows.iter().any(|row| row.is_marked);
        let held: i64 = rows.iter().map(|row| row.held).sum();
        if rows.len() == own.len() {
            let billed: i64 = self.calls().map(|call| ledger.most_billed(call, self.policy)).sum();
            counted.most = counted.most.min(billed + held + self.most_carried());
        }
        let is_settled = |call: &Call| call.settlement.as_ref().is_some_and(|settled| settled.is_confirmed);
        let may_be_held = |call: &&Call| !is_settled(call) || call.doubts > 0 || call.is_repeated;
        let open: i64 =
            self.calls().filter(may_be_held).map(|call| ledger.cost(call, self.policy).most).sum();
        if held > open && !is_marked {
            let example = format!("has left {} unsettled, and {} is held", whole(open), whole(held));
            self.find((self.policy, Harm::RowOver, Blame::Broken), held - open, example, String::new());
        }
        let (harm, difference) = match counted.difference(used) {
            // Earlier gaps spare only registered customers, and a gap marks every bucket that has no row.
            0 if !is_marked || !ledger.is_fresh && self.bucket.owner.is_none() => return,
            0 if rows.iter().all(|row| !row.is_marked || row.used == 0) => return,
            0 => (Harm::RowMarked, 0),
            more @ 1.. => (Harm::RowOver, more),
            less => (Harm::RowShort, -less),
        };
        let blame = if self.may_have_lost() && is_marked { Blame::Price } else { Blame::Broken };
        let mark = if is_marked { "marked" } else { "not marked" };
        let nearest = whole(used - counted.difference(used));
        let example = format!("has used {nearest}, and is billed {}, {mark}", whole(used));
        let forgets = matches!(self.policy.on_store_failure, OnStoreFailure::Allow | OnStoreFailure::Local);
        let advice = if forgets && harm == Harm::RowShort { advice::OUTAGE } else { "" };
        self.find((self.policy, harm, blame), difference, example, advice.into());
    }

    /// The other quotas that name this one's credit.
    fn other_quotas(&self) -> impl Iterator<Item = &'a Bucket> + use<'a> {
        let (ledger, bucket) = (self.ledger, self.bucket);
        let plan = ledger.credit_of(bucket).into_iter().flat_map(move |credit| ledger.plan_of(credit));
        plan.filter(move |other| !std::ptr::eq(*other, bucket))
    }

    /// An ended window is charged what it repays even if another quota is then used up, so that credit does
    /// not get it. Returns the most that this quota's rows may have of that.
    fn most_carried(&self) -> i64 {
        let ledger = self.ledger;
        let may_be_used_up = |other: &Bucket| {
            !ledger.has_one_window(other)
                || other.statement.is_withholding
                || self.billed(other).most >= ledger.size(other, self.run()).least
        };
        let may_carry = !ledger.has_one_window(self.bucket) && self.other_quotas().any(may_be_used_up);
        ledger.credit_of(self.bucket).filter(|_| may_carry).map_or(0, |credit| self.billed(credit).most)
    }

    /// All quotas of a plan are charged the same. That tells more than the answers do, if credit has no rows.
    fn least_by_other_quotas(&self) -> i64 {
        let ledger = self.ledger;
        let has_rows = ledger.credit_of(self.bucket).is_some_and(|credit| credit.statement.row.is_some());
        if has_rows || ledger.faults.iter().any(|fault| fault.disables) {
            return i64::MIN;
        }
        let running = self.other_quotas().filter(|other| ledger.has_one_window(other));
        running.filter_map(|other| Some(other.statement.row?.used)).max().unwrap_or(i64::MIN)
    }

    /// What remains is what was bought, less what was billed and what has expired.
    fn balance(&mut self) {
        let (ledger, statement) = (self.ledger, &self.bucket.statement);
        let Some(before) = statement.remaining.filter(|_| !self.policy.shadow) else { return };
        if self.policy.mode == Mode::Split {
            let note = format!("`{}` is `split`, so it has no one balance to judge.", self.policy.name);
            self.audit.unjudged.insert(note);
            return;
        }
        self.audit.count(Topic::Balances, 1);
        let bought = ledger.size(self.bucket, Span { from: ledger.end, to: ledger.end });
        let (billed, expired) = (self.billed(self.bucket), self.expired());
        // Without usage, a region does not know what the others have spent of their reserves.
        let unseen = if statement.row.is_some() { 0 } else { self.shares(bought.most, |share| share.cap()) };
        let due = Between {
            least: (bought.least - expired.most - billed.most - unseen).max(0),
            most: (bought.most - expired.least - billed.least + unseen).max(0),
        };
        let last = statement.remaining_after_give_back.unwrap_or(before);
        let example = |left| {
            let [bought, billed, left] = [bought.most, billed.most, left].map(whole);
            let expired =
                (expired.least > 0).then(|| format!(" of which {} has expired,", whole(expired.least)));
            format!(
                "has bought {bought},{} is billed {billed}, and has {left} left",
                expired.unwrap_or_default()
            )
        };
        let (first_difference, difference) = (due.difference(before), due.difference(last));
        let stays_withheld = if statement.is_withholding { (-difference).max(0) } else { 0 };
        let withheld = (difference.min(0) - first_difference).max(0) + stays_withheld;
        if withheld > 0 {
            let blame = self.blame_loss(Blame::Price);
            self.find(
                (self.policy, Harm::Withheld, blame),
                withheld,
                example(before),
                advice::to_give_back(self.policy),
            );
        }
        let lost = difference + stays_withheld;
        if lost == 0 {
            return;
        }
        let is_unsure = statement.row.is_none_or(|row| row.is_marked);
        let after_loss = if is_unsure { Blame::Price } else { Blame::Broken };
        let harm = if lost < 0 { Harm::BalanceShort } else { Harm::BalanceOver };
        let blame =
            if (1..=self.forgotten()).contains(&lost) { Blame::Price } else { self.blame_loss(after_loss) };
        self.find((self.policy, harm, blame), lost.abs(), example(last), String::new());
    }

    /// Once all is settled, credit has paid only what exceeded the plan: the smallest of its quotas.
    fn credit(&mut self) {
        let (ledger, credit) = (self.ledger, self.bucket);
        if !ledger.plan_of(credit).all(|quota| self.has_one_window(quota)) {
            return;
        }
        self.audit.count(Topic::Credit, 1);
        let plan =
            ledger.plan_of(credit).map(|quota| ledger.size(quota, self.run()).least).min().unwrap_or(0);
        let cost: Between = self.calls().map(|call| ledger.cost(call, self.policy)).sum();
        let paid = match (
            credit.statement.row,
            credit.statement.remaining_after_give_back.or(credit.statement.remaining),
        ) {
            (None, Some(left)) if !credit.statement.is_withholding => {
                ledger.size(credit, self.run()).least - left
            }
            // What an open estimate holds is no payment yet.
            (row, _) => self.billed(credit).least - row.map_or(0, |row| row.held),
        };
        let misspent = paid - (cost.most - plan).max(0);
        if misspent <= 0 {
            return;
        }
        let [used, plan, paid] = [cost.most, plan, paid].map(whole);
        let example = format!("has used {used} on a plan of {plan}, and credit has paid {paid}");
        self.find((self.policy, Harm::CreditMisspent, Blame::Broken), misspent, example, String::new());
    }

    /// Prices what any limit has oversold. Only under a quota with one window is that judged too.
    fn plan(&mut self) {
        let (ledger, policy) = (self.ledger, self.policy);
        if !is_priced(policy) {
            return;
        }
        let is_judged = policy.charge != Charging::Always && ledger.has_one_window(self.bucket);
        self.audit.count(Topic::Plans, is_judged.into());
        let Some(excess) = oversold::excess(ledger, self.bucket) else { return };
        let (above, served, allowed) = (excess.above(), whole(excess.served), whole(excess.allowed));
        self.audit.prices.of(&policy.name).add_excess(excess);
        if !is_judged {
            return;
        }
        let own = || [self.bucket].into_iter().chain(ledger.credit_of(self.bucket));
        let overshoot = |bucket: &Bucket| {
            let division = divide(ledger, ledger.policy_of(bucket), ledger.size(bucket, self.run()).most);
            ledger.policy_of(bucket).scale.count(division.map_or(Tokens::ZERO, |own| own.overshoot())) + 1
        };
        let opens = |bucket| ledger.policy_of(bucket).mode != Mode::Strict && !ledger.faults.is_empty();
        let is_strict = own().all(|bucket| ledger.policy_of(bucket).mode == Mode::Strict);
        let is_allowed = own().any(opens)
            || above <= self.forgotten()
            || !is_strict && above <= own().map(overshoot).sum();
        let example = format!("got {served} where the limit allows {allowed}");
        let (blame, advice) =
            if is_allowed { (Blame::Price, advice::OVERSHOOT) } else { (Blame::Broken, "") };
        self.find((policy, Harm::AbovePlan, blame), above, example, advice.into());
    }

    fn has_one_window(&mut self, quota: &Bucket) -> bool {
        let (has_one, name) = (self.ledger.has_one_window(quota), &self.ledger.policy_of(quota).name);
        let note = || format!("A window of `{name}` has ended, so who has paid is not judged.");
        self.audit.unjudged.extend((!has_one).then(note));
        has_one
    }

    fn billed(&self, bucket: &Bucket) -> Between {
        bucket.statement.row.map_or_else(|| self.paid(bucket), |row| Between::exactly(row.used))
    }

    /// What the answers say that a bucket has paid, with what a plan may have repaid since.
    fn paid(&self, bucket: &Bucket) -> Between {
        let (ledger, mut billed) = (self.ledger, self.ledger.paid(bucket));
        let credit = ledger.credit_of(bucket).unwrap_or(bucket);
        let advanced = ledger.paid(credit).most;
        let most_repaid = |quota: &Bucket| match ledger.has_one_window(quota) {
            true => advanced.min(ledger.size(quota, self.run()).most - ledger.paid(quota).least),
            false => advanced,
        };
        let repaid = ledger.plan_of(credit).map(most_repaid).min().unwrap_or(0).max(0);
        match bucket.credit {
            Some(_) => billed.most += repaid,
            None => billed.least -= repaid,
        }
        billed
    }

    /// The sum of this `part` of all regions' shares, if the limit has this `size`.
    fn shares(&self, size: i64, part: fn(&Share) -> Tokens) -> i64 {
        let division = divide(self.ledger, self.policy, size);
        self.policy.scale.count(division.iter().flat_map(|own| &own.shares).map(part).sum()) + 1
    }

    /// What was spent after a snapshot that was then restored. It may be spent again.
    fn forgotten(&self) -> i64 {
        let restores = || self.ledger.faults.iter().filter(|fault| fault.restores);
        let is_forgotten = |call: &&Call| {
            restores()
                .any(|own| own.from <= call.last_answer() && own.to.is_none_or(|to| call.span.from <= to))
        };
        self.calls().filter(is_forgotten).map(|call| self.ledger.cost(call, self.policy).most).sum()
    }

    /// Whether a fault of the run may have cost a store its data. Routine events must not.
    fn may_have_lost(&self) -> bool {
        self.ledger.faults.iter().any(|fault| fault.disables && !fault.is_maintenance)
    }

    /// The blame for a wrong balance, which is `after_loss` if a store may have lost its data.
    fn blame_loss(&self, after_loss: Blame) -> Blame {
        match self.may_have_lost() {
            true => after_loss,
            // An earlier loss may still withhold a part of every bucket.
            false if self.bucket.statement.is_withholding && !self.ledger.is_fresh => Blame::Price,
            false => Blame::Broken,
        }
    }

    fn calls(&self) -> impl Iterator<Item = &Call> {
        self.ledger.calls_to(self.bucket)
    }

    fn run(&self) -> Span {
        Span { from: Micros::ZERO, to: self.ledger.end }
    }

    /// The `example` follows the name of the bucket's customer.
    fn find(
        &mut self,
        (policy, harm, blame): (&Policy, Harm, Blame),
        tokens: i64,
        example: String,
        advice: String,
    ) {
        self.audit.add(Finding {
            policy: policy.name.to_string(),
            harm,
            blame,
            count: 1,
            customers: self.bucket.callers.len(),
            tokens,
            longest: Micros::ZERO,
            span: self.run(),
            example: format!("{} {example}", self.ledger.name_of(self.bucket)),
            advice,
        });
    }
}

fn divide(ledger: &Ledger, policy: &Policy, size: i64) -> Option<Division> {
    Policy { limit: resized(&policy.limit, size), ..policy.clone() }.divide(&ledger.regions)
}
