//! The journal of cluster events that operators see. It compares each observation of the cluster with the
//! previous one, and records the differences as messages.
//!
//! An *estimate* is a cost that a caller is charged in advance and should settle later. It *lapses* if the
//! caller never does. The pool numbers each settlement or lapse as a *booking*.

use quorate_quota::customers::CustomerId;
use quorate_server::state::{Event, rfc3339};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub const EVENTS_MAX: usize = 256;
/// The most events about lapsed estimates from one observation, so that one crashed caller leaves room for
/// other events.
const LAPSED_ESTIMATES_MAX: usize = 16;

/// The most recent events, and how far the journal has followed each kind of change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EventLog {
    events: VecDeque<Event>,
    last_id: u64,
    /// For each event about a lapsed estimate, by event id: the customers that it may concern. Erasing one of
    /// them drops the event.
    names: BTreeMap<u64, BTreeSet<CustomerId>>,
    /// The newest policy version that has an event, so that replaying the Raft log after a restart does not
    /// repeat the event.
    pub seen_version: u64,
    /// The number of the newest bucket reset that has an event.
    pub seen_reset: u64,
    /// The newest revision of the customers whose change was written to the daemon's log output. Changes of
    /// customers get no events.
    pub seen_customers: u64,
    /// The number of the last customer erasure that has been applied to the events.
    pub seen_erasure: u64,
    /// The number of the last booking (an estimate's settlement or lapse) that the journal has seen.
    pub seen_booking: u64,
    /// The digest of the redaction settings at the last observation. A different one causes a warning.
    redaction: Option<u64>,
    #[serde(skip)]
    previous: Option<ClusterObservation>,
}

/// One observation of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterObservation {
    pub leader: Option<String>,
    pub term: u64,
    /// The version of the policies.
    pub policies: u64,
    /// True if no policy change is in progress.
    pub settled: bool,
    /// The number of invariant breaches so far.
    pub breaches: u64,
    /// A message for each policy change after [`EventLog::seen_version`], by version.
    pub changes: BTreeMap<u64, String>,
    /// A message for each bucket reset after [`EventLog::seen_reset`], by reset number.
    pub resets: BTreeMap<u64, String>,
    /// A message for each change of customers after [`EventLog::seen_customers`], by revision.
    pub customers: BTreeMap<u64, String>,
    /// This region's estimates that have lapsed after [`EventLog::seen_booking`], by booking number.
    pub lapsed_estimates: BTreeMap<u64, LapsedEstimate>,
    /// The number of the pool's last booking (an estimate's settlement or lapse).
    pub last_booking: u64,
    /// A digest of the settings for redacted values.
    pub redaction: u64,
    pub regions: BTreeMap<String, ObservedRegion>,
    /// Where requests fall back to `on_store_failure`: the region, the policy and the setting's value.
    pub fallbacks: BTreeSet<(String, String, &'static str)>,
}

/// An estimated cost that its caller never settled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LapsedEstimate {
    pub text: String,
    /// The ids of all customers that the estimate may belong to. Erasing a customer needs them, since the
    /// name in `text` may be shortened. Empty if the customer is unknown.
    pub names: BTreeSet<CustomerId>,
}

/// One observation of a region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedRegion {
    /// True for the observing region.
    pub me: bool,
    /// The region's membership: `in`, `leaving` or `out`.
    pub standing: String,
    pub epoch: u64,
    /// True if the region answers pings.
    pub reachable: bool,
    /// Whether the store is attached, or why not; `None` without a fresh report.
    pub store: Option<Result<(), String>>,
    /// Whether the region is ready, or why not; `None` without a fresh report.
    pub ready: Option<Result<(), String>>,
}

/// An event that has no id or time yet.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DraftEvent {
    kind: &'static str,
    level: &'static str,
    region: Option<String>,
    text: String,
    /// The possible customers, if the event is about a lapsed estimate.
    names: Option<BTreeSet<CustomerId>>,
}

impl EventLog {
    /// Records and returns the events since the previous observation.
    pub fn record(&mut self, now: ClusterObservation, at_ms: u64) -> Vec<Event> {
        let mut drafts = Vec::new();
        if self.previous.is_none() {
            drafts.push(draft("region", "info", None, "this daemon has started".into()));
        }
        if self.redaction.replace(now.redaction).is_some_and(|before| before != now.redaction) {
            let text = "`redact` or `redact_key` has changed: buckets and customers with such values start anew, so their callers get a second quota; restore the settings to keep the counts";
            quorate_logging::warn!("{text}");
            drafts.push(draft("policies", "warn", None, text.into()));
        }
        drafts.extend(now.changes.values().map(|text| draft("policies", "info", None, text.clone())));
        drafts.extend(now.resets.values().map(|text| draft("reset", "warn", None, text.clone())));
        let further =
            now.lapsed_estimates.len().checked_sub(LAPSED_ESTIMATES_MAX).filter(|further| *further > 0);
        let further =
            further.map(|count| format!("{count} more estimates were never settled; the log names them"));
        let lapsed_estimates = now
            .lapsed_estimates
            .values()
            .take(LAPSED_ESTIMATES_MAX)
            .cloned()
            .map(|of| (of.text, Some(of.names)));
        let lapsed_estimates = lapsed_estimates.chain(further.map(|text| (text, None)));
        drafts.extend(
            lapsed_estimates
                .map(|(text, names)| DraftEvent { names, ..draft("estimate", "warn", None, text) }),
        );
        self.seen_booking = self.seen_booking.max(now.last_booking);

        if let Some(before) = &self.previous {
            if now.policies > self.seen_version && !now.changes.contains_key(&now.policies) {
                let text = format!("policies version {} is in force", now.policies);
                drafts.push(draft("policies", "info", None, text));
            }
            drafts.extend(differences(before, &now));
        }
        self.seen_version = self.seen_version.max(now.policies);
        self.seen_reset = now.resets.keys().next_back().copied().unwrap_or(self.seen_reset);
        self.seen_customers = now.customers.keys().next_back().copied().unwrap_or(self.seen_customers);
        self.previous = Some(now);
        drafts.into_iter().map(|draft| self.add(draft, at_ms)).collect()
    }

    /// Applies the customer erasures up to this `number`. Drops each event about a lapsed estimate whose
    /// customer `is_erased` or is unknown. Also drops each event about a reset for whose text `has_name` is
    /// true.
    pub fn erase(
        &mut self,
        number: u64,
        is_erased: impl Fn(CustomerId) -> bool,
        has_name: impl Fn(&str) -> bool,
    ) {
        let may_be_erased = |names: &BTreeSet<_>| names.is_empty() || names.iter().copied().any(&is_erased);
        self.events.retain(|event| match &*event.kind {
            "estimate" => !self.names.get(&event.id).is_some_and(may_be_erased),
            "reset" => !has_name(&event.text),
            _ => true,
        });
        self.names.retain(|_, names| !may_be_erased(names));
        self.seen_erasure = number;
    }

    /// The retained events, oldest first.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.events.iter()
    }

    fn add(&mut self, draft: DraftEvent, at_ms: u64) -> Event {
        self.last_id = self.last_id.saturating_add(1);
        let DraftEvent { kind, level, region, text, names } = draft;
        self.names.extend(names.map(|names| (self.last_id, names)));
        let event = Event {
            id: self.last_id,
            at_ms,
            at: rfc3339(at_ms),
            kind: kind.into(),
            level: level.into(),
            region,
            text,
        };
        if self.events.len() >= EVENTS_MAX
            && let Some(oldest) = self.events.pop_front()
        {
            self.names.remove(&oldest.id);
        }
        self.events.push_back(event.clone());
        event
    }
}

fn draft(kind: &'static str, level: &'static str, region: Option<&str>, text: String) -> DraftEvent {
    DraftEvent { kind, level, region: region.map(str::to_owned), text, names: None }
}

fn differences(before: &ClusterObservation, now: &ClusterObservation) -> Vec<DraftEvent> {
    let mut drafts = Vec::new();
    if before.leader != now.leader || before.term != now.term && now.leader.is_some() {
        drafts.push(match &now.leader {
            Some(leader) => {
                let text = format!("{leader} leads, in term {}", now.term);
                draft("leader", "info", Some(leader), text)
            }
            None => {
                let text = format!("no leader is known (term {})", now.term);
                draft("leader", "warn", None, text)
            }
        });
    }
    if now.settled && (!before.settled || now.policies > before.policies) {
        let text = format!("policies version {}: every region goes by it", now.policies);
        drafts.push(draft("policies", "info", None, text));
    }
    if now.breaches > before.breaches {
        let text = "a bucket's ledger does not balance, so it is frozen and grants no leases".into();
        drafts.push(draft("books", "error", None, text));
    }
    for (name, region) in &now.regions {
        match before.regions.get(name) {
            Some(was) => region_differences(name, was, region, &mut drafts),
            None => drafts.push(draft("region", "info", Some(name), format!("{name} is in the cluster"))),
        }
    }
    for name in before.regions.keys().filter(|name| !now.regions.contains_key(*name)) {
        drafts.push(draft("region", "info", Some(name), format!("{name} is out of the cluster")));
    }
    for (region, policy, failure) in now.fallbacks.difference(&before.fallbacks) {
        let text =
            format!("{region}: the store gives no answer, `{policy}` goes by on_store_failure: {failure}");
        drafts.push(draft("fallback", "warn", Some(region), text));
    }
    for (region, policy, _) in before.fallbacks.difference(&now.fallbacks) {
        let text = format!("{region}: no request of `{policy}` goes by on_store_failure any more");
        drafts.push(draft("fallback", "info", Some(region), text));
    }
    drafts
}

fn region_differences(name: &str, was: &ObservedRegion, is: &ObservedRegion, drafts: &mut Vec<DraftEvent>) {
    let mut add = |kind, level, text| drafts.push(draft(kind, level, Some(name), text));
    if was.standing != is.standing {
        add(
            "region",
            "info",
            format!("{name} is {} now (was {})", standing_text(&is.standing), standing_text(&was.standing)),
        );
    }
    if is.epoch > was.epoch {
        let void = if is.epoch > 1 { ": its earlier leases count as spent" } else { "" };
        add("epoch", "info", format!("{name} has joined, epoch {}{void}", is.epoch));
    }
    match (was.reachable, is.reachable) {
        (true, false) if !is.me => add("peer", "warn", format!("{name} does not answer: cut off, or down")),
        (false, true) if !is.me => add("peer", "info", format!("{name} answers again")),
        _ => (),
    }
    match (&was.store, &is.store) {
        (Some(Ok(())) | None, Some(Err(why))) => {
            add("store", "warn", format!("{name} has lost its store: {why}"))
        }
        (Some(Err(_)), Some(Ok(()))) => add("store", "info", format!("{name} has its store again")),
        _ => (),
    }
    match (&was.ready, &is.ready) {
        (Some(Ok(())), Some(Err(why))) => add("ready", "warn", format!("{name} is not ready: {why}")),
        (Some(Err(_)), Some(Ok(()))) => add("ready", "info", format!("{name} is ready")),
        _ => (),
    }
}

fn standing_text(standing: &str) -> &str {
    if standing.is_empty() { "not founded" } else { standing }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(epoch: u64) -> ObservedRegion {
        ObservedRegion {
            standing: "in".into(),
            epoch,
            reachable: true,
            store: Some(Ok(())),
            ready: Some(Ok(())),
            ..ObservedRegion::default()
        }
    }

    fn healthy() -> ClusterObservation {
        ClusterObservation {
            leader: Some("a".into()),
            term: 3,
            policies: 1,
            settled: true,
            regions: [("a".into(), region(1)), ("b".into(), region(1))].into(),
            ..ClusterObservation::default()
        }
    }

    fn events_after(change: impl FnOnce(&mut ClusterObservation)) -> Vec<(String, String, String)> {
        let mut journal = EventLog::default();
        assert_eq!(journal.record(healthy(), 1).len(), 1);
        assert!(journal.record(healthy(), 2).is_empty(), "nothing happened");
        let mut now = healthy();
        change(&mut now);
        journal.record(now, 3).into_iter().map(|e| (e.kind, e.level, e.text)).collect()
    }

    #[test]
    fn each_change_yields_one_event_with_its_severity() {
        let one = |kind: &str, level: &str, text: &str, events_after: Vec<(String, String, String)>| {
            assert_eq!(events_after, [(kind.into(), level.into(), text.into())]);
        };
        one(
            "leader",
            "info",
            "b leads, in term 4",
            events_after(|o| (o.leader, o.term) = (Some("b".into()), 4)),
        );
        let nobody = "no leader is known (term 3)";
        one("leader", "warn", nobody, events_after(|o| o.leader = None));
        one(
            "policies",
            "info",
            "policies version 2 is in force",
            events_after(|o| (o.policies, o.settled) = (2, false)),
        );
        let b = |change: fn(&mut ObservedRegion)| events_after(|o| change(o.regions.get_mut("b").unwrap()));
        one("epoch", "info", "b has joined, epoch 2: its earlier leases count as spent", b(|r| r.epoch = 2));
        one("peer", "warn", "b does not answer: cut off, or down", b(|r| r.reachable = false));
        one("store", "warn", "b has lost its store: refused", b(|r| r.store = Some(Err("refused".into()))));
        one("ready", "warn", "b is not ready: x", b(|r| r.ready = Some(Err("x".into()))));
        one("region", "info", "b is leaving now (was in)", b(|r| r.standing = "leaving".into()));
        one("region", "info", "b is out of the cluster", events_after(|o| drop(o.regions.remove("b"))));
        let frozen = "a bucket's ledger does not balance, so it is frozen and grants no leases";
        one("books", "error", frozen, events_after(|o| o.breaches = 1));
        let reset = "`p`: a bucket was reset by 10.0.0.1: sorry";
        one("reset", "warn", reset, events_after(|o| o.resets = [(3, reset.into())].into()));
        let fell = "a: the store gives no answer, `p` goes by on_store_failure: allow";
        one(
            "fallback",
            "warn",
            fell,
            events_after(|o| o.fallbacks = [("a".into(), "p".into(), "allow")].into()),
        );
    }

    #[test]
    fn a_missing_report_yields_no_store_event() {
        assert!(events_after(|o| o.regions.get_mut("b").unwrap().store = None).is_empty());
    }

    #[test]
    fn the_journal_is_bounded_and_ids_keep_increasing() {
        let mut journal = EventLog::default();
        for term in 0..1_000 {
            journal.record(ClusterObservation { term, ..healthy() }, term);
        }
        assert_eq!(journal.events().count(), EVENTS_MAX);
        assert_eq!(journal.events().next_back().unwrap().id, 1_000);
    }
}
