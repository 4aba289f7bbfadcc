//! Builders of synthetic histories, for tests.

pub use crate::oracle::LimitVersion;
use crate::oracle::{Account, FaultSpan, History, Mode, Objection, Outcome, Request, WatchedLimit};
pub use quorate_quota::amount::{Micros, Rate, Tokens};
use quorate_quota::verdict::Reason;

pub fn ms(ms: i64) -> Micros {
    Micros::millis(ms)
}

/// A limit without reserves. `rate` is in tokens per second.
pub fn version(from_ms: i64, mode: Mode, rate: i64, burst: i64) -> LimitVersion {
    LimitVersion {
        from: ms(from_ms),
        mode,
        rate: Rate::per_second(rate),
        burst: Tokens::whole(burst),
        ..LimitVersion::default()
    }
}

/// A history of 60 s with one limit and no requests.
pub fn history_of(regions: usize, editions: Vec<LimitVersion>) -> History {
    History {
        regions: ["us-east", "eu-west", "ap-south"].into_iter().take(regions).map(Into::into).collect(),
        limits: vec![WatchedLimit { name: "tenant-requests tenant=42".into(), editions }],
        end: Micros::seconds(60),
        ..History::default()
    }
}

/// The first limit's bucket `k=x` under a policy `p` with these keys.
pub fn account(keys: &str) -> Account {
    let text = format!("policies: [{{ name: p, domain: d, match: [{{ key: k }}], {keys} }}]");
    let policies = quorate_config::policies::parse(std::path::Path::new("test"), &text, None);
    Account {
        name: "p k=x".into(),
        policy: policies.unwrap_or_else(|error| panic!("{error}")).remove(0),
        values: vec![("k".into(), "x".into())],
        limits: vec![0],
        unchanged_until: Micros::MAX,
        earlier: Vec::new(),
        usage: None,
    }
}

impl History {
    /// Gives the answer to a request this reason under the policy `p`.
    pub fn object(&mut self, request: usize, reason: Reason) {
        let allowed = self.requests[request].outcome == Outcome::Allowed;
        let objection = Objection { policy: "p".into(), reason, allowed, is_split: false, retry: None };
        self.objections.insert(request, vec![objection]);
    }

    /// Adds a request for one token of the first limit.
    pub fn add_request(&mut self, region: i64, sent: Micros, answered: Micros, outcome: Outcome) {
        let region = usize::try_from(region).unwrap();
        let cost = Tokens::whole(1);
        self.requests.push(Request { region, limit: 0, cost, sent, answered, outcome });
    }

    /// Adds a fault in one region.
    pub fn fault(&mut self, region: usize, from: Micros, to: Micros, what: &str) -> &mut FaultSpan {
        let span = FaultSpan {
            from,
            to: Some(to),
            what: what.into(),
            regions: vec![region],
            ..FaultSpan::default()
        };
        self.faults.push(span);
        self.faults.last_mut().unwrap()
    }
}
