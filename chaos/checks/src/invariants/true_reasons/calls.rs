//! One bucket's part of a run, as the judge reads it.

use crate::judge::history::{self as told, Answer, Call, Fault, Said, Span, Trouble};
use crate::oracle::{Account, History, Objection, Outcome, Request};
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::policy::{Charging, Mode};
use quorate_quota::verdict::Reason;
use std::collections::BTreeMap;

pub(super) struct Calls {
    /// It has one tenant and one policy. Its time begins with the first earlier charge or fault.
    pub told: told::History,
    /// The calls that this bucket has denied, each with the number of its request.
    pub denials: BTreeMap<usize, usize>,
}

pub(super) fn of(history: &History, account: &Account) -> Calls {
    let faults_began = history.earlier_faults.iter().map(|fault| history.wall_start + fault.from);
    let wall_start = account
        .earlier
        .iter()
        .map(|charge| charge.by)
        .chain(faults_began)
        .fold(history.wall_start, Micros::min);
    let shift = history.wall_start - wall_start;
    let mut told = told::History {
        regions: history.serving.iter().map(|region| history.regions[*region].as_str().into()).collect(),
        tenants: 1,
        round_trip: history.round_trip,
        wall_start,
        policies: vec![account.policy.clone()],
        faults: faults(history, shift),
        ..told::History::default()
    };
    for charge in &account.earlier {
        let at = charge.by - wall_start;
        push(&mut told, Span { from: at, to: at }, 0, charge.cost, None);
    }
    let mut requests = Vec::from_iter(history.requests_of(account));
    requests.retain(|(number, _)| !history.undelivered.contains(number));
    requests.sort_by_key(|(_, request)| request.sent);
    let mut denials = BTreeMap::new();
    for (number, request) in requests {
        let objection = history.objections_to(number).iter().find(|o| *o.policy == *account.policy.name);
        let (span, region) = (
            Span { from: request.sent + shift, to: request.answered + shift },
            place(history, request.region),
        );
        let is_judged = |o: &Objection| match o.reason {
            // A record has no request's class or tenant.
            Reason::Yielded => account.policy.floors().is_none(),
            reason => {
                matches!(reason, Reason::OverLimit | Reason::NoLease | Reason::Withheld | Reason::Paused)
            }
        };
        let is_denied = request.outcome == Outcome::Denied;
        if is_denied && objection.is_some_and(is_judged) && request.answered < account.unchanged_until {
            denials.insert(told.calls.len(), number);
        }
        push(&mut told, span, region, request.cost, answer(account, request, objection));
        if is_denied && account.policy.charge == Charging::Always {
            push(&mut told, span, region, request.cost, None);
        }
    }
    Calls { told, denials }
}

fn push(told: &mut told::History, span: Span, region: usize, cost: Tokens, answer: Option<Answer>) {
    told.calls.push(Call {
        number: told.calls.len(),
        span,
        tenant: 0,
        region,
        daemon: 0,
        policies: vec![0],
        sender: told::Sender::default(),
        request: told::Request::Check(cost.floor()),
        plain_cost: None,
        answer,
    });
}

/// A region's number among those that share the limit.
fn place(history: &History, region: usize) -> usize {
    history.serving.iter().position(|serving| *serving == region).unwrap_or(0)
}

/// Only its decision and reason are known.
fn answer(account: &Account, request: &Request, objection: Option<&Objection>) -> Option<Answer> {
    let allowed = match request.outcome {
        Outcome::Allowed => true,
        Outcome::Denied => false,
        Outcome::Unavailable | Outcome::Unknown => return None,
    };
    let said = Said {
        policy: 0,
        is_split: objection.map_or(account.policy.mode == Mode::Split, |o| o.is_split),
        allowed: objection.is_none_or(|o| o.allowed),
        reason: objection.map_or(Reason::Ok, |o| o.reason),
        remaining: 0,
        used: None,
        not_refunded: 0,
        reset: Micros::ZERO,
        full: None,
        retry: objection.and_then(|o| o.retry),
    };
    Some(Answer { allowed, limits: vec![said], expires: None })
}

/// A fault that disables a region counts as one of both its daemon and its store.
fn faults(history: &History, shift: Micros) -> Vec<Fault> {
    let mut faults = Vec::new();
    for fault in history.all_faults() {
        let span = Span { from: fault.from + shift, to: fault.to.unwrap_or(history.end) + shift };
        let troubles: &[Trouble] = match fault.disables {
            true if fault.may_lose_data() => &[Trouble::DataLoss],
            true => &[Trouble::DaemonDown, Trouble::StoreDown],
            false => &[Trouble::CutOff],
        };
        for region in fault.regions.iter().map(|region| place(history, *region)) {
            faults.extend(troubles.iter().map(|&trouble| Fault { span, region, trouble }));
        }
    }
    faults.sort_by_key(|fault| fault.span.from);
    faults
}
