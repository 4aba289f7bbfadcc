//! Warns of the requests that have matched no policy in this region, and guesses why.

use crate::Admin;
use quorate_config::Unmatched;
use quorate_config::error::{excerpt, nearest};
use quorate_logging::text::short_list;
use quorate_quota::policy::Policy;
use quorate_telemetry::metrics::UnmatchedKind;
use std::collections::BTreeSet;

/// The most kinds of unmatched request that each get a warning. A kind is a domain with a set of keys.
const KINDS_SHOWN: usize = 3;

pub(super) fn warnings(admin: &Admin) -> Vec<String> {
    let Some(core) = admin.serving_core() else { return Vec::new() };
    let active = core.active();
    let kinds = core.metrics().unmatched_requests.recent(active.version);
    let effect = if admin.config().unmatched == Unmatched::Allow { "pass unlimited" } else { "are denied" };
    let line = |kind: &UnmatchedKind| {
        let (UnmatchedKind { keys, count, .. }, domain) = (kind, excerpt(&kind.domain));
        let why = guess(&kind.domain, active.policies().map(|active| &*active.policy));
        format!(
            "requests to {domain} with the keys {keys} match no policy and {effect} ({count} so far): {why}"
        )
    };
    let mut lines: Vec<String> = kinds.iter().take(KINDS_SHOWN).map(line).collect();
    if let more @ 1.. = kinds.len().saturating_sub(KINDS_SHOWN) {
        lines.push(format!("{more} more kinds of requests match no policy; the log names them"));
    }
    lines
}

fn guess<'p>(domain: &str, policies: impl Iterator<Item = &'p Policy>) -> String {
    let (mut domains, mut matches) = (BTreeSet::new(), BTreeSet::new());
    for policy in policies {
        domains.insert(&*policy.domain);
        if *policy.domain == *domain {
            let keys = Vec::from_iter(policy.matches.iter().map(ToString::to_string)).join(" ");
            matches.insert(if policy.scope().only.is_empty() { keys } else { keys + " with `only`" });
        }
    }
    if let Some(matches) = short_list(matches.iter().map(|text| excerpt(text))) {
        return format!("its policies match {matches}; if no limit is meant, add one with `unlimited: true`");
    }
    let hint =
        nearest(domain, &Vec::from_iter(domains)).map(|known| format!("; did you mean {}?", excerpt(known)));
    format!("no policy has this domain{}", hint.unwrap_or_default())
}
