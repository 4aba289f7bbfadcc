//! Records *gaps*, the periods for which a region may have lost usage counts, and narrows them as regions
//! learn more. A gap *marks* the usage rows that it may affect as possibly too low.

use crate::Pool;
use crate::entry::{
    GapReport, LEVEL_EXACT_SINGLE_REGION, LEVEL_SAFE_DEFAULTS, RegionId, ReplicaUsageOutcome, UsageReport,
};
use crate::gaps::{GAP_BUCKETS_MAX, Gap, GapCause, GapEnd, GapPolicies, UsageLocation};
use quorate_quota::amount::Micros;
use quorate_quota::calendar::WALL_MAX;
use quorate_quota::policy::{OnStoreFailure, Policy};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl UsageLocation {
    fn is_used_by(self, policy: &Policy) -> bool {
        policy.keeps_usage.is_some()
            && (self == Self::Store || policy.on_store_failure == OnStoreFailure::AllowAndCount)
    }
}

impl Pool {
    /// Notes that the region's unreported usage is gone.
    pub(crate) fn lose_usage(&mut self, region: RegionId) {
        self.add_gap(region, GapCause::Other, GapEnd::Soon);
    }

    /// Adds a gap that starts at the time up to which the region has reported all usage.
    pub(super) fn add_gap(&mut self, region: RegionId, cause: GapCause, end: GapEnd) {
        let Some(member) = self.cluster.members.get(region).filter(|member| !member.witness) else { return };
        if self.cluster.feature_level() < LEVEL_EXACT_SINGLE_REGION {
            if self.policies_with_usage_in(UsageLocation::Store).next().is_some() {
                let now = self.cluster.latest_region_time().or(self.cluster.now()).unwrap_or(WALL_MAX);
                self.usage.lose(region, &member.name, now);
            }
            return;
        }
        let is_backlog = matches!(cause, GapCause::Backlog | GapCause::Replica(_));
        let (place, start) = (
            if is_backlog { UsageLocation::Backlog } else { UsageLocation::Store },
            self.usage.complete_until(region),
        );
        let named: BTreeSet<Arc<str>> = self
            .policies_with_usage_in(place)
            .chain(self.gaps.policies_formerly_counted_in(place, start))
            .cloned()
            .collect();
        if named.is_empty() {
            return;
        }
        let knows_customers = !self.precedes_restore(start);
        let policies = match knows_customers {
            true => GapPolicies::Only(named),
            false => {
                let spared =
                    self.policies_with_usage_in(UsageLocation::Store).filter(|name| !named.contains(*name));
                GapPolicies::AllBut(spared.cloned().collect())
            }
        };
        let (region, noted_at) = (member.name, self.cluster.now().unwrap_or_default());
        self.gaps.add(Gap { region, cause, start, end, noted_at, policies, buckets: None, knows_customers });
    }

    /// The names of the policies that may have unreported usage in this `place`.
    fn policies_with_usage_in(&self, place: UsageLocation) -> impl Iterator<Item = &Arc<str>> {
        let all = self.limits.policies.iter().map(|(_, policy, _)| policy);
        all.filter(move |policy| place.is_used_by(policy)).map(|policy| &policy.name)
    }

    /// Remembers the policies that count usage now but not in `next`, since a gap found later may reach back
    /// to when they did. Call this before `next` comes into force.
    pub(super) fn note_former_policies(&mut self, next: &[Policy]) {
        if self.cluster.feature_level() < LEVEL_EXACT_SINGLE_REGION {
            return;
        }
        let present = self.limits.policies.iter().map(|(_, policy, _)| policy);
        let counts: BTreeMap<&str, bool> = present.map(|p| (&*p.name, p.keeps_usage.is_some())).collect();
        let switches = |next: &&Policy| counts.get(&*next.name) == Some(&next.keeps_usage.is_none());
        for policy in Vec::from_iter(next.iter().filter(switches)) {
            self.note_uncounted(policy);
        }
        let now = self.cluster.latest_region_time().unwrap_or(WALL_MAX);
        for place in [UsageLocation::Store, UsageLocation::Backlog] {
            let staying = next.iter().filter(|policy| place.is_used_by(policy));
            let staying: BTreeSet<&str> = staying.map(|policy| &*policy.name).collect();
            let leaving = self.policies_with_usage_in(place).filter(|name| !staying.contains(&***name));
            for name in leaving.cloned().collect::<Vec<_>>() {
                self.gaps.note_usage_counting_stopped((name, place), now, self.usage.final_until());
            }
        }
    }

    /// Marks the usage of a policy's running windows as incomplete, because its `next` version stops or
    /// begins counting usage.
    fn note_uncounted(&mut self, next: &Policy) {
        let noted_at = self.cluster.now().unwrap_or_default();
        let start = match next.keeps_usage {
            None => Some(noted_at),
            Some(_) => self.gaps.counted_until(&next.name).map(|until| until.min(noted_at)),
        };
        let is_first_marked = self.cluster.feature_level() >= LEVEL_SAFE_DEFAULTS && next.period().is_some();
        let Some(start) = start.or(is_first_marked.then_some(noted_at)) else { return };
        for member in self.cluster.holders() {
            self.gaps.add(Gap {
                region: Arc::clone(&member.name),
                cause: GapCause::Uncounted,
                start,
                end: GapEnd::Soon,
                noted_at,
                policies: GapPolicies::Only([Arc::clone(&next.name)].into()),
                buckets: None,
                knows_customers: true,
            });
        }
        self.set_gap_end_times();
    }

    pub(super) fn report_gaps(&mut self, report: &GapReport) {
        let is_current = report.epoch == self.cluster.members.epoch(report.region).0;
        let Some(member) = self.cluster.members.get(report.region).filter(|_| is_current) else { return };
        if !self.gaps.note_report(report) {
            return;
        }
        for (entry, fate) in &report.replicas {
            let cause = GapCause::Replica(*entry);
            match fate {
                ReplicaUsageOutcome::Silent => self.add_gap(report.region, cause, GapEnd::Unknown),
                ReplicaUsageOutcome::Ended => {
                    self.add_gap(report.region, cause, GapEnd::Soon);
                    self.gaps.end_open_gaps(&member.name, Some(cause));
                }
                ReplicaUsageOutcome::Delivered => self.gaps.narrow(&member.name, cause, &[]),
            }
        }
        if let Some((dataset_id, doubted)) = &report.recovered {
            self.gaps.narrow(&member.name, GapCause::Data(*dataset_id), doubted);
        }
        self.set_gap_end_times();
    }

    /// Ends the region's open gaps: the operator vouches that its silent replicas have stopped.
    pub(super) fn end_gaps(&mut self, region: &str) {
        self.gaps.end_open_gaps(region, None);
        self.set_gap_end_times();
    }

    /// Sets the end of the gaps that were waiting for a reliable cluster time, if there is one now.
    pub(crate) fn set_gap_end_times(&mut self) {
        if let Some(now) = self.cluster.latest_region_time() {
            self.gaps.set_end_times(now);
        }
    }

    /// Adds gaps for the report's counts that come too late: their windows are final, so the usage table is
    /// about to refuse them.
    pub(super) fn note_late_counts(&mut self, report: &UsageReport, dataset_id: u64) {
        let is_noted =
            self.cluster.feature_level() >= LEVEL_EXACT_SINGLE_REGION && self.usage.is_newer(report);
        let Some(member) = self.cluster.members.get(report.region).filter(|_| is_noted) else { return };
        let final_until = self.usage.final_until();
        for (period, counts) in report.periods.iter().filter(|(period, _)| period.window.end <= final_until) {
            let source = (report.region, dataset_id);
            let late =
                counts.iter().filter(|count| self.usage.total_of_source(count.bucket, source) != count.total);
            let late: BTreeSet<_> = late.map(|count| count.bucket).collect();
            if !late.is_empty() {
                self.gaps.add(Gap {
                    region: Arc::clone(&member.name),
                    cause: GapCause::Late,
                    start: period.window.start,
                    end: GapEnd::At(period.window.end - Micros(1)),
                    noted_at: self.cluster.now().unwrap_or_default(),
                    policies: GapPolicies::Only([Arc::clone(&period.policy)].into()),
                    buckets: Some(late).filter(|late| late.len() <= GAP_BUCKETS_MAX),
                    knows_customers: false,
                });
            }
        }
    }
}
