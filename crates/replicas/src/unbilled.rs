//! Finds replicas that may have stopped with unbilled usage in their memory. This runs on the region's main
//! daemon, the *member*.
//!
//! A replica has no disk for its *backlog*, the charges that Redis has not taken yet. So while a policy
//! records usage, it writes a [watermark](super::usage_watermark) to its *entry* on the *unbilled list* in
//! the store every second: the time at which its backlog was last empty. It *signs off* when it stops with an
//! empty backlog. The member also remembers the replicas' statuses, since the store may lose the list.
//!
//! A *gap* is a record in the log that usage may be missing for some time. A replica's *fate* says whether it
//! is silent, has ended with usage, or has delivered all of it.
//!
//! | the member finds that a replica | the log gets |
//! | --- | --- |
//! | has ended with an empty backlog, by the unbilled list, its last status or its liveness socket | nothing |
//! | has ended otherwise, has dropped usage, or has a successor at its place | a gap that ends now |
//! | is only silent | a gap without an end |
//! | is heard again with an empty backlog | the withdrawal of that gap |

use super::liveness_socket::{self, SocketWatcher};
use super::messages::{PUBLISH_PERIOD, UsageStatus};
use quorate_clock as clock;
use quorate_pool::ReplicaUsageOutcome;
use quorate_quota::amount::Micros;
use quorate_store::StoreError;
use quorate_store::link::{ABSENT_REPLICAS_MAX, REPLICA_STOPPED_CLEANLY, ReplicaLink};
use quorate_usage::ReplicaUsage;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::time::sleep;

/// A replica counts as late once its backlog of charges was last seen empty this long ago. No window's usage
/// becomes final meanwhile.
const LATE_AFTER: Micros = Micros::seconds(3);
/// Once a replica's backlog of charges was last seen empty this long ago, the log records that usage may be
/// missing. Only time in which the store answered the member counts.
const ABSENT_AFTER: Micros = Micros::seconds(15);
/// A replica that can charge the store sends a status within this time.
const STATUS_WITHIN: Micros = Micros::seconds(5);
/// The most replicas whose last status the member remembers. The others are known only from the store's
/// unbilled list.
const HEARD_MAX: usize = 10_000;

/// The member's view of which replicas may hold usage that the store lacks.
#[derive(Debug, Default)]
pub(super) struct UnbilledReplicas {
    usage: Arc<ReplicaUsage>,
    /// Each replica's last status, by its id.
    heard: Mutex<BTreeMap<u64, LastStatus>>,
}

/// A replica, as of its last status.
#[derive(Debug)]
struct LastStatus {
    /// The replica's id on the store's list of replicas that may hold unbilled usage.
    entry: u64,
    /// The id of the store's data that the replica used.
    data: u64,
    at: Micros,
    /// When the replica's backlog was last empty.
    empty_at: Micros,
    has_backlog: bool,
    /// `None` while the replica may be running. Once it has ended: whether it may have held usage.
    end: Option<bool>,
    watcher: Option<SocketWatcher>,
    /// The log already records that usage may be missing because this replica went silent.
    is_in_log: bool,
}

/// The replicas that are late, absent or cleanly stopped at one time, by their ids on the unbilled list. It
/// combines that list with their last statuses.
struct UnbilledReading {
    late: BTreeSet<u64>,
    absent: BTreeSet<u64>,
    signed_off: BTreeSet<u64>,
}

impl UnbilledReplicas {
    pub(super) fn new(usage: Arc<ReplicaUsage>) -> Self {
        Self { usage, heard: Mutex::default() }
    }

    /// Notes what the replica `id` has sent with a status, at this time on the store's clock.
    pub(super) fn note_status(
        &self,
        store: &impl ReplicaLink,
        (id, sent_at): (u64, Micros),
        status: Option<UsageStatus>,
        has_stopped: bool,
    ) {
        let Some((dataset, shared)) = store.dataset().zip(store.shared_clock()) else { return };
        let until = if has_stopped { sent_at } else { sent_at + STATUS_WITHIN };
        self.usage.may_charge(dataset.id, id, until);
        let mut all = self.heard();
        let before = all.remove(&id);
        let Some(UsageStatus { entry, has_backlog, answers }) = status else { return };
        answers.into_iter().for_each(|answers| self.usage.add_answers(id, answers));
        if let Some(abandoned) = before.as_ref().filter(|before| before.entry != entry) {
            self.usage.report_fate(abandoned.entry, ReplicaUsageOutcome::Ended);
        }
        // A status may have waited in the store before the member read it.
        let at = clock::now() - (shared.now() - sent_at).or_zero();
        let empty_at = before.as_ref().filter(|_| has_backlog).map_or(at, |before| before.empty_at);
        let watcher = before.map_or_else(|| SocketWatcher::of(id), |before| before.watcher);
        let end = has_stopped.then_some(has_backlog);
        if all.len() < HEARD_MAX {
            let (data, is_in_log) = (dataset.id, false);
            all.insert(id, LastStatus { entry, data, at, empty_at, has_backlog, end, watcher, is_in_log });
        }
    }

    /// Checks the unbilled list once a second, and reports to the log what became of late replicas, until the
    /// future is dropped.
    pub(super) async fn run(&self, store: &impl ReplicaLink) -> Infallible {
        let (mut answers_since, mut judged) = (clock::now(), BTreeMap::new());
        loop {
            sleep(PUBLISH_PERIOD.to_duration()).await;
            self.watch(store);
            let asked = clock::now();
            // A slow answer may come from a store that was frozen, and has yet to hear the replicas.
            let Some(reading) =
                self.read_list(store).await.ok().filter(|_| clock::now() < asked + PUBLISH_PERIOD)
            else {
                answers_since = clock::now();
                continue;
            };
            for (entry, fate) in self.find_fates(&reading, asked - answers_since) {
                let has_gap = self.usage.gaps_in_log().get(&entry).copied();
                let is_known = match fate {
                    ReplicaUsageOutcome::Silent => has_gap == Some(true),
                    ReplicaUsageOutcome::Ended => has_gap == Some(false),
                    ReplicaUsageOutcome::Delivered => has_gap.is_none(),
                };
                if judged.insert(entry, fate) != Some(fate)
                    && !(is_known && self.usage.is_fate_reported(entry))
                {
                    log(fate);
                    self.usage.report_fate(entry, fate);
                }
            }
            // A replica stays on the unbilled list until the log knows what became of it, in case the member
            // stops too.
            for entry in
                judged.keys().copied().filter(|entry| self.usage.is_fate_reported(*entry)).collect::<Vec<_>>()
            {
                judged.remove(&entry);
                if self.forget(entry) {
                    let _ = store.update_unbilled_list(entry, None).await;
                }
            }
            self.usage.set_in_doubt(!reading.late.is_empty());
        }
    }

    /// Forgets the replica with this `entry`, once the log knows what became of it. Returns whether it can be
    /// removed from the unbilled list. A replica on this host is still watched until it ends.
    fn forget(&self, entry: u64) -> bool {
        let mut all = self.heard();
        let Some((id, heard)) = all.iter_mut().find(|(_, heard)| heard.entry == entry) else { return true };
        let (id, is_running) = (*id, heard.is_running());
        heard.is_in_log = !is_running;
        if !is_running && (heard.end.is_some() || heard.watcher.is_none()) {
            all.remove(&id);
        }
        !is_running
    }

    /// Notes which replicas on this host have ended.
    fn watch(&self, store: &impl ReplicaLink) {
        for (id, heard) in self.heard().iter_mut().filter(|(_, heard)| heard.end.is_none()) {
            heard.end = heard.watcher.as_mut().and_then(SocketWatcher::end);
            if let Some(shared) = store.shared_clock().filter(|_| heard.end.is_some()) {
                self.usage.may_charge(heard.data, *id, shared.now());
            }
        }
    }

    /// Reads the unbilled list, and combines it with the replicas' last statuses.
    async fn read_list(&self, store: &impl ReplicaLink) -> Result<UnbilledReading, StoreError> {
        let time = store.shared_clock().ok_or(StoreError::Unavailable)?.now();
        let listed = store.absent_since(time - LATE_AFTER).await?;
        let signed_off = self.note_signed_off(&listed);
        let since = |time| {
            listed
                .iter()
                .filter(move |(_, at)| *at != REPLICA_STOPPED_CLEANLY && *at <= time)
                .map(|(entry, _)| *entry)
        };
        let (mut late, mut absent) =
            (BTreeSet::from_iter(since(time)), BTreeSet::from_iter(since(time - ABSENT_AFTER)));
        let now = clock::now();
        for heard in self.heard().values().filter(|heard| !heard.is_in_log && heard.end != Some(false)) {
            late.extend((now >= heard.empty_at + LATE_AFTER).then_some(heard.entry));
            absent.extend((now >= heard.empty_at + ABSENT_AFTER).then_some(heard.entry));
        }
        Ok(UnbilledReading { late, absent, signed_off })
    }

    /// Returns those `listed` replicas that have stopped with no unbilled usage, and marks them as ended.
    /// Their last statuses may have got lost.
    fn note_signed_off(&self, listed: &[(u64, Micros)]) -> BTreeSet<u64> {
        let entries = BTreeSet::from_iter(
            listed.iter().filter(|(_, at)| *at == REPLICA_STOPPED_CLEANLY).map(|(entry, _)| *entry),
        );
        for heard in self.heard().values_mut().filter(|heard| entries.contains(&heard.entry)) {
            heard.end = Some(false);
        }
        entries
    }

    /// What became of each replica that the log should hear of, by its id on the unbilled list.
    /// `answered_for` is how long the store has been answering without a break.
    fn find_fates(
        &self,
        reading: &UnbilledReading,
        answered_for: Micros,
    ) -> BTreeMap<u64, ReplicaUsageOutcome> {
        let (all, gaps_in_log, mut fates) = (self.heard(), self.usage.gaps_in_log(), BTreeMap::new());
        let running = || all.values().filter(|heard| heard.is_running());
        let has_ended = |entry: u64| {
            let is_watched = all.values().any(|heard| heard.entry == entry && heard.watcher.is_some());
            let has_successor =
                || running().any(|heard| liveness_socket::have_same_host_and_address(heard.entry, entry));
            !is_watched
                && !running().any(|heard| heard.entry == entry)
                && (has_successor() || liveness_socket::is_gone(entry))
        };
        if answered_for >= ABSENT_AFTER {
            fates.extend(reading.absent.iter().map(|entry| (*entry, ReplicaUsageOutcome::Silent)));
        }
        // Wait until the statuses that queued up during an outage have been read.
        if answered_for >= LATE_AFTER {
            let open = gaps_in_log.iter().filter(|(_, is_open)| **is_open).map(|(entry, _)| entry);
            let ended = reading.late.iter().chain(open).filter(|entry| has_ended(**entry));
            fates.extend(ended.map(|entry| (*entry, ReplicaUsageOutcome::Ended)));
        }
        for heard in all.values() {
            let is_back = heard.is_running() && !heard.has_backlog && gaps_in_log.contains_key(&heard.entry);
            match heard.end {
                Some(true) => fates.insert(heard.entry, ReplicaUsageOutcome::Ended),
                Some(false) => fates.insert(heard.entry, ReplicaUsageOutcome::Delivered),
                None if is_back => fates.insert(heard.entry, ReplicaUsageOutcome::Delivered),
                None => None,
            };
        }
        fates.extend(reading.signed_off.iter().map(|entry| (*entry, ReplicaUsageOutcome::Delivered)));
        fates
    }

    /// Whether no replica is running, and the log knows of all that have ended.
    pub(super) async fn is_empty(&self, store: &impl ReplicaLink) -> bool {
        self.watch(store);
        let Some(shared) = store.shared_clock() else { return false };
        let Ok(listed) = store.absent_since(shared.now() + ABSENT_AFTER).await else { return false };
        let mut ended = self.note_signed_off(&listed);
        let all = self.heard();
        ended.extend(all.values().map(|heard| heard.entry));
        all.values().all(|heard| heard.end == Some(false))
            && listed.len() < ABSENT_REPLICAS_MAX
            && listed.iter().all(|(entry, _)| ended.contains(entry))
    }

    /// Whether all these replicas have sent a status that says whether they hold unbilled usage.
    pub(super) fn knows_all(&self, ids: &[u64]) -> bool {
        let all = self.heard();
        ids.iter().all(|id| all.contains_key(id))
    }

    fn heard(&self) -> MutexGuard<'_, BTreeMap<u64, LastStatus>> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LastStatus {
    fn is_running(&self) -> bool {
        self.end.is_none() && clock::now() < self.at + LATE_AFTER
    }
}

fn log(fate: ReplicaUsageOutcome) {
    match fate {
        ReplicaUsageOutcome::Silent => {
            quorate_logging::warn!("a replica is silent or behind, and may hold usage that Redis lacks")
        }
        ReplicaUsageOutcome::Ended => {
            quorate_logging::warn!("a replica has ended, and usage may have gone with it")
        }
        ReplicaUsageOutcome::Delivered => {
            quorate_logging::info!("a replica that was silent has lost no usage")
        }
    }
}
