//! The promises to an application's customers. Each is one topic of the [`Audit`] of its ledger.

use super::verdict::{BREACHES_MAX, Breach, Invariant, Verdict};
use crate::audit::{Audit, Blame, Finding, Topic};
use crate::figures::count;
use crate::oracle::History;

#[derive(Clone, Copy, Debug)]
pub struct ToCustomers(pub Topic);

impl Invariant for ToCustomers {
    fn name(&self) -> &'static str {
        match self.0 {
            Topic::Requests => "customers-served",
            Topic::Credit => "credit-last",
            Topic::Balances => "books-balance",
            Topic::Rows => "bills-right",
            Topic::Plans => "within-plan",
        }
    }

    fn promise(&self) -> &'static str {
        match self.0 {
            Topic::Requests => {
                "A customer who can pay is not locked out, except by a fault that its policies do not serve through."
            }
            Topic::Credit => "Once all is settled, credit has paid only what exceeded a quota of the plan.",
            Topic::Balances => {
                "A balance is what was bought less what was billed, or the rest is withheld after a loss. \
                 Exactly what is unspent of a promotion expires."
            }
            Topic::Rows => {
                "A row is the application's own count. It is marked only after a fault that can lose usage."
            }
            Topic::Plans => {
                "Nobody is served more than its plan and its credit, unless a setting allows that."
            }
        }
    }

    fn check(&self, history: &History) -> Verdict {
        let Some(ledger) = &history.ledger else {
            return Verdict::NotApplicable { why: "no application has called".into() };
        };
        let audit = Audit::of(ledger);
        let broken = audit.about(self.0).filter(|finding| finding.blame == Blame::Broken);
        let judged = audit.count_judged(self.0);
        Verdict::from_breaches(broken.map(breach).take(BREACHES_MAX).collect(), || match judged {
            0 => Verdict::NotApplicable { why: self.lack().into() },
            _ => {
                let what = if self.0 == Topic::Requests { "request" } else { "bucket" };
                let paid: usize = audit.about(self.0).map(|finding| finding.count).sum();
                let price = if paid > 0 {
                    format!("; {paid} paid the price of a fault or setting")
                } else {
                    String::new()
                };
                Verdict::Held { detail: format!("{} judged{price}", count(judged, what)) }
            }
        })
    }
}

impl ToCustomers {
    fn lack(self) -> &'static str {
        match self.0 {
            Topic::Requests => "no customer could pay for a request",
            Topic::Credit => "no quota with `then` was judged",
            Topic::Balances => "no balance was read",
            Topic::Rows => "no usage was read",
            Topic::Plans => "no quota had one window for the whole run",
        }
    }
}

fn breach(finding: &Finding) -> Breach {
    let detail = format!("{} ({})", finding.line(), finding.example);
    Breach { detail, span: (finding.span.from, finding.span.to), limit: None, region: None }
}
