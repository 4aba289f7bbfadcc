//! What the region's main daemon (the *member*) knows about usage that its replicas may hold only in memory.
//! The *host*, the task that serves the replicas, shares it with the lease loop.
//!
//! Each replica has an *entry* (an id) on the store's *unbilled list*. Its *fate* says whether it is silent,
//! has ended with usage, or has delivered all of it. A *gap* is a record in the log that usage may be
//! missing.

use quorate_pool::ReplicaUsageOutcome;
use quorate_quota::amount::Micros;
use quorate_store::resend::Answers;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// The most replicas for which the member remembers until when they may have charged the store.
const CHARGING_MAX: usize = 16_384;

/// What the member knows of usage that its replicas may hold. The task that serves the replicas writes it,
/// and the usage reports read it.
#[derive(Debug, Default)]
pub struct ReplicaUsage {
    state: Mutex<ReplicaUsageState>,
    departure: watch::Sender<ReplicaStopQuery>,
}

#[derive(Debug, Default)]
struct ReplicaUsageState {
    /// What became of replicas that may have held usage, as far as the log has yet to hear it. The key is the
    /// replica's id on the unbilled list.
    unreported_fates: BTreeMap<u64, ReplicaUsageOutcome>,
    /// The replicas for which the log records possibly missing usage, by their ids on the unbilled list, and
    /// whether that record is still open-ended.
    gaps_in_log: BTreeMap<u64, bool>,
    is_in_doubt: bool,
    /// By dataset and replica: the store time until which it may have charged that dataset.
    charging: BTreeMap<(u64, u64), Micros>,
    /// By replica: the last usage totals that it saw before the store lost its data.
    answers: BTreeMap<u64, Answers>,
}

/// A stopping member's question whether its replicas have stopped too, and the answer from the task that
/// serves them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ReplicaStopQuery {
    #[default]
    NotAsked,
    Asked,
    Answered {
        are_gone: bool,
    },
}

/// The methods for the task that serves the replicas.
impl ReplicaUsage {
    /// Queues for the log what became of the replica with this `entry` on the unbilled list.
    pub fn report_fate(&self, entry: u64, fate: ReplicaUsageOutcome) {
        self.state().unreported_fates.insert(entry, fate);
    }

    /// Whether the log has heard everything that was queued about the replica with this `entry` on the
    /// unbilled list.
    #[must_use]
    pub fn is_fate_reported(&self, entry: u64) -> bool {
        !self.state().unreported_fates.contains_key(&entry)
    }

    /// The replicas for which the log records possibly missing usage, by their ids on the unbilled list, and
    /// whether that record is still open-ended.
    #[must_use]
    pub fn gaps_in_log(&self) -> BTreeMap<u64, bool> {
        self.state().gaps_in_log.clone()
    }

    /// Sets whether some replica may hold usage that the store lacks. While one may, no window's usage
    /// becomes final.
    pub fn set_in_doubt(&self, is_in_doubt: bool) {
        self.state().is_in_doubt = is_in_doubt;
    }

    /// Notes that a `replica` may charge the dataset `dataset_id` until this store time.
    pub fn may_charge(&self, dataset_id: u64, replica: u64, until: Micros) {
        let charging = &mut self.state().charging;
        if charging.len() >= CHARGING_MAX {
            let oldest = charging.values().copied().min().unwrap_or_default();
            charging.retain(|_, until| *until > oldest);
        }
        charging.insert((dataset_id, replica), until);
    }

    /// Keeps the last usage totals that a replica saw before a data loss (`answers`), if it may have charged
    /// the lost data.
    pub fn add_answers(&self, replica: u64, answers: Answers) {
        let mut state = self.state();
        if state.charging.contains_key(&(answers.dataset_id, replica)) {
            state.answers.insert(replica, answers);
        }
    }

    /// Whether the member is stopping, and waits to hear whether its replicas have stopped too.
    #[must_use]
    pub fn is_replica_stop_queried(&self) -> bool {
        *self.departure.borrow() == ReplicaStopQuery::Asked
    }

    /// Tells the lease loop whether the replicas `are_gone`: none runs, and none can charge the store before
    /// the next member.
    pub fn answer_replica_stop_query(&self, are_gone: bool) {
        self.departure.send_replace(ReplicaStopQuery::Answered { are_gone });
    }

    fn state(&self) -> MutexGuard<'_, ReplicaUsageState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The methods for the lease loop.
impl ReplicaUsage {
    pub(super) fn unreported_fates(&self) -> Vec<(u64, ReplicaUsageOutcome)> {
        self.state().unreported_fates.iter().map(|(entry, fate)| (*entry, *fate)).collect()
    }

    pub(super) fn confirm(&self, told: &[(u64, ReplicaUsageOutcome)]) {
        self.state().unreported_fates.retain(|entry, fate| !told.contains(&(*entry, *fate)));
    }

    pub(super) fn set_gaps_in_log(&self, entries: BTreeMap<u64, bool>) {
        self.state().gaps_in_log = entries;
    }

    pub(super) fn is_in_doubt(&self) -> bool {
        let state = self.state();
        state.is_in_doubt || !state.unreported_fates.is_empty()
    }

    /// The last usage totals seen by all replicas that may have charged `dataset_id` after this store time.
    /// `None` while any replica's totals are missing.
    pub(super) fn answers(&self, dataset_id: u64, after: Micros) -> Option<Vec<Answers>> {
        let state = self.state();
        let charging = state
            .charging
            .range((dataset_id, 0)..=(dataset_id, u64::MAX))
            .filter(|(_, until)| **until > after);
        let of =
            |replica| state.answers.get(replica).filter(|answers| answers.dataset_id == dataset_id).cloned();
        charging.map(|((_, replica), _)| of(replica)).collect()
    }

    /// Forgets all usage totals sent by replicas. Also forgets the replicas, except those that may have
    /// charged `dataset_id` after this store time.
    pub(super) fn forget_before(&self, dataset_id: u64, time: Micros) {
        let mut state = self.state();
        state.charging.retain(|(of, _), until| *of == dataset_id && *until > time);
        state.answers.clear();
    }

    /// Asks the task that serves the replicas whether all of them have stopped.
    pub(super) async fn are_gone(&self) -> bool {
        self.departure.send_replace(ReplicaStopQuery::Asked);
        let mut departure = self.departure.subscribe();
        let answer = departure.wait_for(|departure| *departure != ReplicaStopQuery::Asked).await;
        answer.is_ok_and(|answer| *answer == ReplicaStopQuery::Answered { are_gone: true })
    }
}
