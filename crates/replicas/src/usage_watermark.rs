//! A replica's side of the [unbilled list](super::unbilled), the store's list of replicas that may hold usage
//! only in memory. The replica writes its *watermark* there: the time up to which the store has all its
//! usage.

use super::liveness_socket::LivenessSocket;
use super::messages::{PUBLISH_PERIOD, UsageStatus};
use quorate_clock as clock;
use quorate_limiter::Core;
use quorate_quota::amount::Micros;
use quorate_store::link::{REPLICA_STOPPED_CLEANLY, ReplicaLink};
use quorate_store::resend::Answers;
use quorate_usage::ANSWERED_WITHIN;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::sleep;

/// For this long after a loss of data, each status carries the last usage totals that the store answered.
/// They are repeated because a status may get lost.
const REPEATED_FOR: Micros = Micros::seconds(4);
/// After a data loss, the most remembered usage totals that one status carries.
const ANSWERS_MAX: usize = 8_192;
/// After a data loss, a status carries the usage totals that the store answered within this time.
const REMEMBERED_TOTALS_SPAN: Micros = Micros::seconds(8);

/// Keeps telling the store up to which time it has all of this replica's usage.
#[derive(Debug)]
pub(super) struct UsageWatermark {
    id: u64,
    pub liveness_socket: Option<Arc<LivenessSocket>>,
    /// The store's list of replicas with unbilled usage may include this replica.
    may_be_listed: AtomicBool,
    datasets: Mutex<Datasets>,
}

/// The ids of the store's current and previous data, by which the replica notices a data loss.
#[derive(Debug, Default)]
struct Datasets {
    present: Option<u64>,
    /// The id of the dataset before `present`, and when the replica noticed its loss.
    lost: Option<(u64, Micros)>,
}

impl UsageWatermark {
    pub(super) fn new(id: u64) -> Self {
        Self { id, liveness_socket: None, may_be_listed: AtomicBool::new(false), datasets: Mutex::default() }
    }

    /// The replica's id on the unbilled list. It changes whenever the replica has to drop usage. The member
    /// then sees the old id go silent, and records that usage is missing.
    fn entry(&self, core: &Core) -> u64 {
        self.id.wrapping_add(core.gaps().found())
    }

    /// Writes the watermark once a period and serves the liveness socket, until the future is dropped.
    pub(super) async fn run(&self, store: &impl ReplicaLink, core: &Core) -> Infallible {
        let Some(liveness_socket) = &self.liveness_socket else {
            return self.write_watermarks(store, core).await;
        };
        tokio::select! {
            biased;
            never = self.write_watermarks(store, core) => never,
            never = liveness_socket.run() => never,
        }
    }

    async fn write_watermarks(&self, store: &impl ReplicaLink, core: &Core) -> Infallible {
        let mut empty_at = clock::now();
        loop {
            let (now, has_backlog) = (clock::now(), core.has_backlog());
            empty_at = if has_backlog { empty_at } else { now };
            self.liveness_socket
                .iter()
                .for_each(|liveness_socket| liveness_socket.update(|| core.has_backlog()));
            let needs_watermark = has_backlog || core.active().keeps_usage;
            if let Some(shared) = store.shared_clock().filter(|_| needs_watermark) {
                self.may_be_listed.store(true, Ordering::Relaxed);
                let _ =
                    store.update_unbilled_list(self.entry(core), Some(shared.now() - (now - empty_at))).await;
            } else if self.may_be_listed.load(Ordering::Relaxed) && !needs_watermark {
                let removed = store.update_unbilled_list(self.entry(core), None).await;
                self.may_be_listed.store(removed.is_err(), Ordering::Relaxed);
            }
            // Poll faster until the first policies come, so that the first watermark follows them closely.
            sleep(PUBLISH_PERIOD.percent(if core.active().is_known() { 100 } else { 10 }).to_duration())
                .await;
        }
    }

    /// Marks the replica as stopped on the unbilled list, unless it still has charges that the store lacks.
    /// Waits up to `within` for an unreachable store.
    pub(super) async fn sign_off(&self, store: &impl ReplicaLink, core: &Core, within: Duration) {
        if core.has_backlog() {
            return;
        }
        self.liveness_socket.iter().for_each(|liveness_socket| liveness_socket.finish());
        let until = clock::now() + Micros::from_duration(within);
        while self.may_be_listed.load(Ordering::Relaxed)
            && store.update_unbilled_list(self.entry(core), Some(REPLICA_STOPPED_CLEANLY)).await.is_err()
            && clock::now() < until
        {
            sleep(PUBLISH_PERIOD.percent(10).to_duration()).await;
        }
    }

    /// The usage information to send with a status. `None` while no policy has usage and there is no backlog.
    pub(super) fn status(&self, store: &impl ReplicaLink, core: &Core) -> Option<UsageStatus> {
        let (has_backlog, answers) = (core.has_backlog(), self.totals_before_data_loss(store));
        (has_backlog || core.active().keeps_usage).then(|| UsageStatus {
            entry: self.entry(core),
            has_backlog,
            answers,
        })
    }

    /// The last usage totals that the store answered to this replica, if the store has just lost its data.
    fn totals_before_data_loss(&self, store: &impl ReplicaLink) -> Option<Answers> {
        let (data, now) = (store.dataset()?.id, clock::now());
        let mut datasets = self.datasets.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(former) = datasets.present.replace(data).filter(|former| *former != data) {
            datasets.lost = Some((former, now));
        }
        let (lost, _) =
            datasets.lost.filter(|(_, at)| (ANSWERED_WITHIN..REPEATED_FOR).contains(&(now - *at)))?;
        Some(store.last_usage_totals(lost, REMEMBERED_TOTALS_SPAN)?.latest(ANSWERS_MAX))
    }
}
