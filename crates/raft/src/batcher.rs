//! The leader batches proposals into log entries.
//!
//! All waiting proposals, local or forwarded, share one entry. The leader *stamps* the entry with its term
//! and monotonic time when it closes the batch, so the stamp is later than every lease request in it.

use super::error::ProposeError;
use super::local_pool::LocalPool;
use super::observer::Observer;
use super::state_machine::OpenRaft;
use super::task;
use super::types::{Command, ENTRY_BYTES_MAX, LeaderId, OPS_MAX, TypeConfig, encoded_len, leadership};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use quorate_bugs::{Bug, planted};
use quorate_pool::{Applied, Entry, Op, Stamp};
use quorate_telemetry::metrics::RaftMetrics;
use quorate_telemetry::trace::{self, LINKED_SPANS_MAX, SpanLink};
use quorate_telemetry::trace_span;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};
use tracing::Span;
use tracing::field::Empty;

/// The most proposals in the queue.
const QUEUE_MAX: usize = 1_024;
/// The most bytes of proposals that are queued or in flight.
const QUEUE_BYTES_MAX: usize = 16 * 1_024 * 1_024;
/// The most log entries that may be appended and not yet committed.
const IN_FLIGHT_MAX: usize = 64;
/// While entries are in flight, the next one waits this long for more proposals.
const BATCH_DELAY: Duration = Duration::from_millis(1);
/// How long proposals wait for a new leader to apply its predecessors' entries.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(5);

type ProposeResult = Result<Arc<Applied>, ProposeError>;

/// The sending end of the batcher's queue.
#[derive(Debug)]
pub(super) struct ProposalQueue {
    queue: mpsc::Sender<Proposal>,
    bytes: Arc<Semaphore>,
    metrics: Arc<OnceLock<RaftMetrics>>,
}

#[derive(Debug)]
struct Proposal {
    ops: Arc<Vec<Op>>,
    bytes: usize,
    /// Decides the race between the batcher, which sends the proposal, and the proposer, which withdraws it.
    /// The first to set this flag wins.
    is_taken: Arc<AtomicBool>,
    reply: oneshot::Sender<ProposeResult>,
    /// Reserves this proposal's size of `QUEUE_BYTES_MAX` until it is answered.
    queue_bytes: OwnedSemaphorePermit,
    /// The proposer's trace context.
    cause: Option<SpanLink>,
}

impl ProposalQueue {
    /// Starts the batcher, which runs until the queue is dropped.
    pub fn start(raft: OpenRaft, local: Arc<LocalPool>, observer: Arc<dyn Observer>) -> Self {
        let (queue, proposals) = mpsc::channel(QUEUE_MAX);
        let metrics = Arc::<OnceLock<RaftMetrics>>::default();
        let batcher = Batcher {
            raft,
            local,
            observer,
            proposals,
            deferred: None,
            in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX)),
            metrics: Arc::clone(&metrics),
        };
        task::spawn(batcher.run());
        Self { queue, bytes: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)), metrics }
    }

    /// Starts recording metrics. Only the first call has an effect.
    pub fn set_metrics(&self, metrics: RaftMetrics) {
        let _ = self.metrics.set(metrics);
    }

    /// Proposes on this node, which must be the leader.
    pub async fn propose(&self, ops: &Arc<Vec<Op>>, deadline: Instant) -> ProposeResult {
        let bytes = check_size(ops)?;
        let busy = ProposeError::NotSent { retry: true };
        let queue_bytes = u32::try_from(bytes).map_err(|_| ProposeError::TooLarge)?.max(1);
        let queue_bytes = Arc::clone(&self.bytes).try_acquire_many_owned(queue_bytes).map_err(|_| busy)?;
        let (reply, outcome) = oneshot::channel();
        let is_taken = Arc::new(AtomicBool::new(false));
        let (ops, cause) = (Arc::clone(ops), trace::current_span_link());
        let proposal = Proposal { ops, bytes, is_taken: Arc::clone(&is_taken), reply, queue_bytes, cause };
        self.queue.try_send(proposal).map_err(|_| busy)?;
        match timeout_at(deadline, outcome).await {
            Ok(Ok(outcome)) => outcome,
            // The deadline passed or the node is stopping. The outcome is unknown if the batcher has taken
            // the proposal.
            _ if is_taken.swap(true, Ordering::AcqRel) => Err(ProposeError::Unknown),
            _ => Err(busy),
        }
    }
}

/// Checks that `ops` fit into one entry, and returns their encoded size.
pub(super) fn check_size(ops: &[Op]) -> Result<usize, ProposeError> {
    let bytes = if ops.len() > OPS_MAX { usize::MAX } else { encoded_len(ops) };
    if bytes > ENTRY_BYTES_MAX { Err(ProposeError::TooLarge) } else { Ok(bytes) }
}

struct Batcher {
    raft: OpenRaft,
    local: Arc<LocalPool>,
    observer: Arc<dyn Observer>,
    proposals: mpsc::Receiver<Proposal>,
    /// A proposal that did not fit into the previous entry.
    deferred: Option<Proposal>,
    in_flight: Arc<Semaphore>,
    metrics: Arc<OnceLock<RaftMetrics>>,
}

impl Batcher {
    async fn run(mut self) {
        while let Some(first) = self.next().await {
            let Ok(permit) = Arc::clone(&self.in_flight).acquire_owned().await else { return };
            let early_stamp = match planted(Bug::StampAtBatchOpen) {
                true => self.await_leadership().await.and_then(|leader| self.stamp(leader)),
                false => None,
            };
            if self.in_flight.available_permits() + 1 < IN_FLIGHT_MAX {
                tokio::time::sleep(BATCH_DELAY).await;
            }
            let leader = self.await_leadership().await;
            let batch = self.close_batch(first);
            if batch.replies.is_empty() {
                continue;
            }
            // Stamp only here, after the last proposal has arrived.
            let stamped = leader.zip(early_stamp.or_else(|| leader.and_then(|l| self.stamp(l))));
            match stamped {
                Some((leader, stamp)) => {
                    self.observer.stamped(stamp);
                    let metrics = self.metrics.get().cloned();
                    task::spawn(write(self.raft.clone(), leader, stamp, batch, permit, metrics));
                }
                None => batch.reply_to_all(&Err(ProposeError::NotSent { retry: true })),
            }
        }
    }

    fn stamp(&self, leader: LeaderId) -> Option<Stamp> {
        self.local.stamp(leadership(&leader))
    }

    async fn next(&mut self) -> Option<Proposal> {
        match self.deferred.take() {
            Some(deferred) => Some(deferred),
            None => self.proposals.recv().await,
        }
    }

    /// Closes the next entry with as many waiting proposals as fit.
    fn close_batch(&mut self, first: Proposal) -> Batch {
        let mut batch = Batch::default();
        let mut next = Some(first);
        while let Some(proposal) = next.take().or_else(|| self.proposals.try_recv().ok()) {
            if !batch.fits(&proposal) {
                self.deferred = Some(proposal);
                break;
            }
            // Skip a withdrawn proposal: its proposer was told that it was not sent.
            if !proposal.is_taken.swap(true, Ordering::AcqRel) {
                batch.add(proposal);
            }
        }
        batch
    }

    /// Returns this node's leader id, or `None` if it does not lead. Waits until the node can stamp entries,
    /// which it can once it has applied its own first entry.
    async fn await_leadership(&self) -> Option<LeaderId> {
        let deadline = Instant::now() + NEW_LEADER_TIMEOUT;
        let mut metrics = self.raft.server_metrics();
        let mut clock = self.local.clock();
        loop {
            let now = metrics.borrow_watched().clone();
            if now.state != ServerState::Leader {
                return None;
            }
            let leader = *now.vote.leader_id();
            if clock.borrow_and_update().is_some_and(|clock| clock.term() == leadership(&leader)) {
                return Some(leader);
            }
            // A fixed polling order keeps the simulation deterministic.
            tokio::select! {
                biased;
                changed = metrics.changed() => changed.ok()?,
                changed = clock.changed() => changed.ok()?,
                () = tokio::time::sleep_until(deadline) => return None,
            }
        }
    }
}

/// The proposals of one entry.
#[derive(Debug, Default)]
struct Batch {
    ops: Vec<Op>,
    bytes: usize,
    /// An operation in the batch reports its result in `Applied::policies`. An entry has room for only one
    /// such result.
    has_policy_outcome: bool,
    replies: Vec<oneshot::Sender<ProposeResult>>,
    queue_bytes: Vec<OwnedSemaphorePermit>,
    /// The trace contexts of the proposers.
    causes: Vec<SpanLink>,
}

impl Batch {
    fn fits(&self, next: &Proposal) -> bool {
        self.replies.is_empty()
            || self.ops.len() + next.ops.len() <= OPS_MAX
                && self.bytes + next.bytes <= ENTRY_BYTES_MAX
                && !(self.has_policy_outcome && next.ops.iter().any(Op::reports_policy_outcome))
    }

    fn add(&mut self, proposal: Proposal) {
        self.has_policy_outcome |= proposal.ops.iter().any(Op::reports_policy_outcome);
        self.ops.extend(proposal.ops.iter().cloned());
        self.bytes += proposal.bytes;
        self.replies.push(proposal.reply);
        if self.causes.len() < LINKED_SPANS_MAX {
            self.causes.extend(proposal.cause);
        }
        self.queue_bytes.push(proposal.queue_bytes);
    }

    fn reply_to_all(self, outcome: &ProposeResult) {
        for reply in self.replies {
            // The proposer may have stopped waiting.
            let _ = reply.send(outcome.clone());
        }
    }
}

/// Commits an entry and replies to its proposers. openraft accepts it only under the leadership that stamped
/// it.
async fn write(
    raft: OpenRaft,
    leader: LeaderId,
    stamp: Stamp,
    mut batch: Batch,
    _in_flight: OwnedSemaphorePermit,
    metrics: Option<RaftMetrics>,
) {
    let (began, size) = (Instant::now(), batch.ops.len());
    // The commit appears in the trace of every traced proposal.
    let spans: Vec<_> = batch.causes.iter().map(|cause| commit_span(cause, stamp, size)).collect();
    let command = Command::new(Entry { stamp, ops: std::mem::take(&mut batch.ops) });
    let (responder, applied) = ProgressResponder::<TypeConfig, _>::complete_only();
    let submitted = raft.write(command).with_leader(leader).responder(responder).await;
    let outcome = match submitted {
        Err(_) => Err(ProposeError::NotSent { retry: false }),
        Ok(()) => match applied.await {
            Ok(Ok(written)) if written.data.0.refused => Err(ProposeError::Refused),
            Ok(Ok(written)) => Ok(written.data.0),
            // openraft returns this error before it appends anything.
            Ok(Err(ClientWriteError::ForwardToLeader(_))) => Err(ProposeError::NotSent { retry: true }),
            Ok(Err(_)) | Err(_) => Err(ProposeError::Unknown),
        },
    };
    for span in spans {
        span.record("applied", outcome.is_ok());
    }
    if let Some(metrics) = metrics.filter(|_| outcome.is_ok()) {
        metrics.commit.observe(began.elapsed());
        metrics.operations.observe_size(size);
    }
    batch.reply_to_all(&outcome);
}

fn commit_span(cause: &SpanLink, stamp: Stamp, operations: usize) -> Span {
    trace::caused_by(cause, || {
        trace_span!("commit", term = stamp.term, tau_us = stamp.raft_time.0, operations, applied = Empty)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_pool::{Ack, AddRegion, LegacyOp, RegionId, SetPolicies};

    fn proposal(ops: Vec<Op>) -> (Proposal, oneshot::Receiver<ProposeResult>) {
        let (reply, outcome) = oneshot::channel();
        let queue_bytes = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let bytes = check_size(&ops).unwrap();
        (
            Proposal { ops: Arc::new(ops), bytes, is_taken: Arc::default(), reply, queue_bytes, cause: None },
            outcome,
        )
    }

    fn acks(n: usize) -> Vec<Op> {
        vec![Op::Ack { ack: Ack { region: RegionId(1), version: u64::MAX }, reached: None }; n]
    }

    #[test]
    fn an_entry_is_limited_in_operations_and_bytes() {
        assert_eq!(check_size(&acks(OPS_MAX + 1)), Err(ProposeError::TooLarge));
        let region = "r".repeat(ENTRY_BYTES_MAX);
        let big =
            Op::Found { regions: vec![region.as_str().into()], witnesses: Vec::new(), policies: vec![] };
        assert_eq!(check_size(&[big]), Err(ProposeError::TooLarge));
        let mut batch = Batch::default();
        batch.add(proposal(acks(OPS_MAX - 1)).0);
        assert!(batch.fits(&proposal(acks(1)).0));
        assert!(!batch.fits(&proposal(acks(2)).0));
        assert!(Batch::default().fits(&proposal(acks(OPS_MAX)).0), "the first item always fits");
    }

    #[test]
    fn an_entry_holds_at_most_one_policy_change() {
        let set =
            || vec![Op::Legacy(LegacyOp::SetPolicies(SetPolicies { expected: None, policies: vec![] }))];
        let mut batch = Batch::default();
        batch.add(proposal(acks(1)).0);
        assert!(batch.fits(&proposal(set()).0));
        batch.add(proposal(set()).0);
        assert!(!batch.fits(&proposal(set()).0));
        let add = vec![Op::AddRegion(AddRegion { name: "r".into(), previous: 0 })];
        assert!(!batch.fits(&proposal(add).0));
        let witness = Op::AddWitness(AddRegion { name: "w".into(), previous: 0 });
        assert!(!batch.fits(&proposal(vec![witness]).0));
        let found = Op::Found { regions: vec![], witnesses: vec![], policies: vec![] };
        assert!(!batch.fits(&proposal(vec![found]).0));
        assert!(batch.fits(&proposal(acks(1)).0));
    }
}
