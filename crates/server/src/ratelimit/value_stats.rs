//! Counts hits by descriptor value, for the limits that have envoyproxy/ratelimit's option `detailed_metric`
//! or `value_to_metric`. Hits are counted under a statistics *name* that includes the values, such as
//! `domain.tenant_42`.

use super::metadata::SentRequest;
use quorate_quota::policy::GatewayRule;
use quorate_quota::redaction::Redaction;
use quorate_quota::verdict::{Reason, Verdict};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The most statistics names that are counted separately. The bound is needed because callers choose the
/// values in them. Hits of further names, or of too long ones, count under their limit's name without values.
const NAMES_MAX: usize = 10_000;
const NAME_BYTES_MAX: usize = 1_024;
/// Once the table holds [`NAMES_MAX`] names, it forgets those that have had no hit for this long.
const IDLE_AFTER: Duration = Duration::from_secs(600);

/// The hits (tokens that requests asked for) that are counted under one statistics name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Hits {
    pub(super) admitted: u64,
    pub(super) denied: u64,
    /// The admitted hits that were over a limit in shadow mode.
    pub(super) shadowed: u64,
}

impl Hits {
    pub(super) fn add(&mut self, more: Self) {
        self.admitted = self.admitted.saturating_add(more.admitted);
        self.denied = self.denied.saturating_add(more.denied);
        self.shadowed = self.shadowed.saturating_add(more.shadowed);
    }
}

type HitsByName = HashMap<Arc<str>, (Hits, Instant)>;

/// The hit counters of each statistics name, with the time of its last hit.
#[derive(Debug, Default)]
pub struct DescriptorValueStats {
    table: Mutex<HitsByName>,
    redaction: Redaction,
}

impl DescriptorValueStats {
    pub fn new(redaction: Redaction) -> Self {
        Self { table: Mutex::default(), redaction }
    }

    /// Counts a request's hits for each of its limits. As in a policy's metrics, a limit counts nothing if it
    /// allowed the request and another limit denied it.
    pub(super) fn count(&self, (domain, descriptors, hits_addend): SentRequest<'_>, verdict: &Verdict) {
        for limit in verdict.limits.iter().filter(|l| !l.unlimited && (verdict.allowed || !l.allowed)) {
            let rule = limit.gateway.as_deref().filter(|rule| rule.has_value_stats());
            if rule.is_none() && !limit.is_override {
                continue;
            }
            let Some(descriptor) = descriptors.get(limit.descriptor) else { continue };
            let own_cost = descriptor.cost.map(|cost| u64::try_from(cost).unwrap_or(0));
            let cost_if = |applies| if applies { own_cost.unwrap_or(hits_addend.max(1).into()) } else { 0 };
            let [admitted, denied, shadowed] =
                [limit.allowed, !limit.allowed, limit.reason == Reason::Shadow].map(cost_if);
            let hits = Hits { admitted, denied, shadowed };
            match rule {
                Some(rule) => {
                    self.add(self.name(domain, rule, descriptor.entries), || rule.full_key(domain), hits)
                }
                None => self.add(self.override_name(domain, descriptor.entries), || domain.to_owned(), hits),
            }
        }
    }

    /// The statistics name of a descriptor for which Envoy has sent the limit itself. No configured rule
    /// applies to such a descriptor, so the name includes all its values.
    fn override_name(&self, domain: &str, entries: &[(&str, &str)]) -> String {
        entries.iter().fold(domain.to_owned(), |name, (key, value)| match value.is_empty() {
            true => format!("{name}.{key}"),
            false => format!("{name}.{key}_{}", self.redaction.display(key, value)),
        })
    }

    /// The statistics name of a descriptor that matches `rule`. It includes only the values that the rule
    /// asks for.
    fn name(&self, domain: &str, rule: &GatewayRule, entries: &[(&str, &str)]) -> String {
        rule.path.iter().zip(entries).fold(domain.to_owned(), |name, (level, (key, value))| {
            if level.value_in_stats && !value.is_empty() {
                format!("{name}.{key}_{}", self.redaction.display(key, value))
            } else {
                format!("{name}.{level}")
            }
        })
    }

    /// Adds `hits` under `name`, or under `limit_name` if the name is too long or the table is full.
    fn add(&self, name: String, limit_name: impl FnOnce() -> String, hits: Hits) {
        let (now, mut table) = (Instant::now(), self.lock());
        let fits = name.len() <= NAME_BYTES_MAX && (table.len() < NAMES_MAX || table.contains_key(&*name));
        let entry = table.entry(if fits { name } else { limit_name() }.into()).or_insert_with_key(|limit| {
            if !fits {
                quorate_logging::warn!(%limit, "some values count under their limit's name: they are too many or too long");
            }
            (Hits::default(), now)
        });
        entry.0.add(hits);
        entry.1 = now;
    }

    /// Returns the hits of all names. If the table is full, then drops the idle names to make room.
    pub(super) fn read(&self) -> Vec<(Arc<str>, Hits)> {
        let (now, mut table) = (Instant::now(), self.lock());
        let all = table.iter().map(|(name, (hits, _))| (Arc::clone(name), *hits)).collect();
        if table.len() >= NAMES_MAX {
            table.retain(|_, (_, last)| now < *last + IDLE_AFTER);
        }
        all
    }

    fn lock(&self) -> MutexGuard<'_, HitsByName> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_quota::policy::GatewayLevel;

    #[tokio::test(start_paused = true)]
    async fn a_full_table_loses_no_hits_and_forgets_idle_names() {
        let stats = DescriptorValueStats::default();
        let hit =
            |name: &str| stats.add(name.into(), || "limit".into(), Hits { denied: 1, ..Hits::default() });
        let read =
            || stats.read().into_iter().map(|(name, hits)| (name, hits.denied)).collect::<HashMap<_, _>>();
        (0..NAMES_MAX + 5).for_each(|value| hit(&value.to_string()));
        assert_eq!((read().len(), read()["limit"]), (NAMES_MAX + 1, 5));
        tokio::time::advance(IDLE_AFTER).await;
        hit("7");
        assert_eq!(read().len(), NAMES_MAX + 1);
        hit("new");
        hit(&"long".repeat(NAME_BYTES_MAX));
        assert_eq!(read(), [("7".into(), 2), ("new".into(), 1), ("limit".into(), 1)].into());
    }

    #[test]
    fn redacted_values_stay_out_of_names() {
        let stats = DescriptorValueStats::new(Redaction::new(["token".into()].into(), "key"));
        let path = vec![GatewayLevel { value_in_stats: true, ..GatewayLevel::default() }];
        let name = stats.name("d", &GatewayRule { path, ..GatewayRule::default() }, &[("token", "secret")]);
        assert!(name.starts_with("d.token_#") && !name.contains("secret"), "{name}");
    }
}
