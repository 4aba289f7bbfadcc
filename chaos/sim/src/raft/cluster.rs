//! Drives the nodes: timers, messages, disks and batches. Batching and stamping mirror the daemon's leader.

use super::config::SmallRaftConfig;
use super::entry::{LogEntry, Payload, ProposeResult};
use super::node::{Message, Node, Reply};
use super::stall::Stalls;
use crate::lock::lock;
use crate::machine::{Machine, TrueTime, sleep};
use crate::network::{LATE_DELAY_MAX, SimNetwork};
use crate::phase::FAULTS_END;
use crate::rng::SimRng;
use quorate_bugs::{Bug, planted};
use quorate_clock as clock;
use quorate_pool::{Applied, Entry, Op, Pool, RaftClock, Stamp};
use quorate_quota::amount::Micros;
use quorate_raft::{LocalPool, ProposeError};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::oneshot;

/// The most messages in flight. A healthy run has a few hundred.
const IN_FLIGHT_MAX: usize = 50_000;

/// Called once for each entry, in log order, when it first commits on any node.
pub type OnCommit = Box<dyn Fn(u64, &LogEntry) + Send + Sync>;

/// The nodes of all regions.
pub struct SmallRaft {
    time: TrueTime,
    rng: SimRng,
    pub(super) net: Arc<SimNetwork>,
    pub(super) machines: Vec<Arc<Machine>>,
    config: SmallRaftConfig,
    /// The initial pool and the initial number of voters.
    genesis: (Pool, usize),
    nodes: Vec<Mutex<Node>>,
    /// The last proposal id, and the waiting proposers by id.
    pub(super) calls: Mutex<(u64, BTreeMap<u64, oneshot::Sender<ProposeResult>>)>,
    /// With [`SmallRaftConfig::in_order`], the messages in flight by sender and receiver.
    in_flight: Mutex<BTreeMap<(usize, usize), VecDeque<Sent>>>,
    /// How many disks each region has lost. A real cluster tells their nodes apart by id.
    lost_disks: Mutex<BTreeMap<usize, u32>>,
    pub(super) stalls: Stalls,
    committed: Mutex<Committed>,
    on_commit: OnCommit,
}

/// A message in flight.
#[derive(Clone)]
struct Sent {
    message: Message,
    /// The disks that its sender had lost by then.
    lost_disks: u32,
}

/// The term first committed at each index, which every node must agree with.
#[derive(Debug, Default)]
struct Committed {
    terms: Vec<u64>,
    /// `None` until the voters change.
    voters: Option<Arc<Vec<usize>>>,
    violation: Option<String>,
}

impl std::fmt::Debug for SmallRaft {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rafts").field("nodes", &self.nodes.len()).finish_non_exhaustive()
    }
}

impl SmallRaft {
    /// Creates a stopped node for each machine.
    #[must_use]
    pub fn new(
        time: TrueTime,
        rng: SimRng,
        net: Arc<SimNetwork>,
        machines: Vec<Arc<Machine>>,
        config: SmallRaftConfig,
        genesis: (Pool, usize),
        on_commit: OnCommit,
    ) -> Arc<Self> {
        let nodes = (0..machines.len()).map(|_| Mutex::new(Node::new(genesis.clone()))).collect();
        let (calls, in_flight, lost_disks, stalls, committed) = Default::default();
        Arc::new(Self {
            time,
            rng,
            net,
            machines,
            config,
            genesis,
            nodes,
            calls,
            in_flight,
            lost_disks,
            stalls,
            committed,
            on_commit,
        })
    }

    /// Starts a region's node from its disk.
    pub fn start(self: &Arc<Self>, region: usize) {
        let election_at = self.election_deadline();
        self.machines[region].with_clocks(|| {
            self.node(region).start(election_at);
            self.apply_committed(region);
        });
        let cluster = Arc::clone(self);
        tokio::spawn(self.machines[region].run(async move {
            loop {
                sleep(cluster.rng.time(Micros::millis(40), Micros::millis(120))).await;
                cluster.tick(region);
            }
        }));
    }

    /// Stops a region's node, after [`Machine::crash`].
    pub fn crash(&self, region: usize) {
        self.node(region).crash();
        lock(&self.in_flight).retain(|(_, to), _| *to != region);
    }

    /// Wipes the disk of a region, which must not be a voter.
    pub fn lose_disk(&self, region: usize) {
        let committed = lock(&self.committed).terms.len() as u64;
        self.node(region).lose_disk(self.genesis.clone(), committed);
        // The other nodes treat it as a new node.
        *lock(&self.lost_disks).entry(region).or_default() += 1;
        (0..self.nodes.len()).for_each(|other| self.node(other).forget_peer(region));
    }

    /// The region's copy of the pool.
    #[must_use]
    pub fn local(&self, region: usize) -> Arc<LocalPool> {
        Arc::clone(&self.node(region).local)
    }

    /// Whether all members support the newest feature level.
    #[must_use]
    pub fn is_upgraded(&self) -> bool {
        self.config.upgraded_at.is_none_or(|at| at <= self.time.now())
    }

    /// Whether the region believes that it leads.
    #[must_use]
    pub fn leads(&self, region: usize) -> bool {
        self.node(region).leads()
    }

    /// The leader of the newest term.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let leads = |i: &usize| self.node(*i).leads();
        (0..self.nodes.len()).filter(leads).max_by_key(|i| self.node(*i).term)
    }

    pub fn force_election(self: &Arc<Self>, region: usize) {
        if self.node(region).up && self.node(region).may_vote() {
            self.machines[region].with_clocks(|| self.campaign(region));
        }
    }

    /// Appends a change of exactly one voter at the leader. Returns false if that is not possible yet.
    pub fn set_voters(self: &Arc<Self>, voters: Vec<usize>) -> bool {
        // A new node catches up as a learner first.
        let are_ready = voters.iter().all(|voter| self.node(*voter).may_vote());
        let Some(leader) = self.leader().filter(|_| are_ready) else { return false };
        let mut node = self.node(leader);
        let changed = voters.iter().filter(|v| !node.voters().contains(v)).count()
            + node.voters().iter().filter(|v| !voters.contains(v)).count();
        // A leader may not know the newest voters until it commits in its own term (Ongaro, raft-dev, 2015).
        if changed != 1 || node.is_changing() || !node.has_committed() {
            return false;
        }
        node.append(Payload::Voters(Arc::new(voters)));
        drop(node);
        self.machines[leader].with_clocks(|| {
            self.persist(leader);
            self.replicate(leader);
        });
        true
    }

    /// The committed voters.
    #[must_use]
    pub fn voters(&self) -> Vec<usize> {
        let voters = lock(&self.committed).voters.clone();
        voters.map_or_else(|| (0..self.genesis.1).collect(), |voters| voters.to_vec())
    }

    /// A bug in this Raft itself: conflicting commits, or a flood of messages.
    #[must_use]
    pub fn violation(&self) -> Option<String> {
        lock(&self.committed).violation.clone()
    }

    /// Dumps the nodes' states, for failure messages.
    #[must_use]
    pub fn describe(&self) -> String {
        let nodes = (0..self.nodes.len()).map(|i| format!("r{i}: {}", self.node(i).describe()));
        nodes.collect::<Vec<_>>().join("; ")
    }

    pub(super) fn node(&self, region: usize) -> MutexGuard<'_, Node> {
        lock(&self.nodes[region])
    }

    fn election_deadline(&self) -> Micros {
        self.time.now() + self.rng.time(Micros::millis(900), Micros::millis(1_800))
    }

    fn tick(self: &Arc<Self>, region: usize) {
        let now = self.time.now();
        let (leads, campaigns) = {
            let node = self.node(region);
            let votes = node.may_vote() && node.voters().contains(&region);
            (node.leads(), votes && !node.leads() && now >= node.election_at)
        };
        if leads {
            self.replicate(region);
        } else if campaigns {
            self.campaign(region);
        }
    }

    fn campaign(self: &Arc<Self>, region: usize) {
        let election_at = self.election_deadline();
        let (vote, voters) = self.node(region).campaign(region, election_at);
        for to in voters.iter().filter(|to| **to != region) {
            self.send(region, *to, vote.clone());
        }
        self.count_votes(region);
    }

    fn count_votes(self: &Arc<Self>, region: usize) {
        let elected = self.node(region).elect(self.nodes.len());
        if elected {
            self.persist(region);
            self.replicate(region);
        }
    }

    /// Sends each follower its missing entries or a heartbeat.
    fn replicate(self: &Arc<Self>, leader: usize) {
        let now = self.time.now();
        for to in (0..self.nodes.len()).filter(|to| *to != leader) {
            let message = self.node(leader).next_message(leader, to, now, self.config.announce_commits);
            if let Some(message) = message {
                self.send(leader, to, message);
            }
        }
    }

    pub(super) fn send(self: &Arc<Self>, from: usize, to: usize, message: Message) {
        if !self.node(to).up {
            return;
        }
        // Each message in flight holds a reference to `self`.
        if Arc::strong_count(self) > IN_FLIGHT_MAX {
            lock(&self.committed)
                .violation
                .get_or_insert_with(|| format!("more than {IN_FLIGHT_MAX} messages are under way"));
            return;
        }
        let sent = Sent { message, lost_disks: self.lost_disks(from) };
        for delay in self.net.delivery_delays(from, to).into_iter().flatten() {
            let (cluster, mut sent) = (Arc::clone(self), Some(sent.clone()));
            if self.config.in_order {
                lock(&self.in_flight).entry((from, to)).or_default().extend(sent.take());
            }
            // The message is lost if the receiver crashes first.
            let arrive = self.machines[to].run(async move {
                sleep(delay).await;
                let oldest = || lock(&cluster.in_flight).get_mut(&(from, to))?.pop_front();
                if let Some(sent) = sent.or_else(oldest) {
                    cluster.receive(to, from, sent);
                }
            });
            tokio::spawn(arrive);
        }
    }

    fn lost_disks(&self, region: usize) -> u32 {
        lock(&self.lost_disks).get(&region).copied().unwrap_or_default()
    }

    fn receive(self: &Arc<Self>, me: usize, from: usize, Sent { message, lost_disks }: Sent) {
        if !self.node(me).up {
            return;
        }
        match message {
            Message::Vote { term, last } => {
                let election_at = self.election_deadline();
                let reply = self.node(me).vote(from, term, last, election_at);
                self.send(me, from, reply);
            }
            Message::Voted { term, granted } => {
                if self.node(me).on_voted(from, term, granted) {
                    self.count_votes(me);
                }
            }
            Message::Append(append) => {
                let election_at = self.election_deadline();
                let (reply, stored) = self.node(me).on_append(from, append, election_at);
                self.apply_committed(me);
                match stored {
                    Some(upto) => self.persist_and_reply(me, from, upto, reply),
                    None => self.send(me, from, reply),
                }
            }
            Message::Snapshot { term, snapshot } => {
                let election_at = self.election_deadline();
                let reply = self.node(me).on_snapshot(from, term, &snapshot, election_at);
                self.send(me, from, reply);
            }
            // The leader would never send the new node what the former one had.
            Message::Appended { .. } if lost_disks != self.lost_disks(from) => {}
            Message::Appended { term, upto, success } => {
                let more = self.node(me).on_appended(from, (term, upto, success), self.time.now());
                self.advance(me);
                if more {
                    self.replicate(me);
                }
            }
            Message::Propose { id, ops } => self.enqueue(me, ops, Reply::To { region: from, id }),
            Message::Proposed { id, outcome } => self.finish(id, outcome),
        }
    }

    /// Syncs the leader's log, which then counts towards the majority.
    fn persist(self: &Arc<Self>, me: usize) {
        let (upto, term) = self.node(me).last();
        let cluster = Arc::clone(self);
        let delay = self.rng.time(Micros::ZERO, self.config.sync_max);
        tokio::spawn(self.machines[me].run(async move {
            sleep(delay).await;
            cluster.node(me).on_synced(me, upto, term);
            cluster.advance(me);
        }));
    }

    fn persist_and_reply(self: &Arc<Self>, me: usize, to: usize, upto: (u64, u64), reply: Message) {
        let cluster = Arc::clone(self);
        let delay = self.rng.time(Micros::ZERO, self.config.sync_max);
        tokio::spawn(self.machines[me].run(async move {
            sleep(delay).await;
            if cluster.node(me).on_synced(me, upto.0, upto.1) {
                cluster.send(me, to, reply);
            }
        }));
    }

    /// Advances the leader's commit index, if possible.
    fn advance(self: &Arc<Self>, me: usize) {
        let moved = self.node(me).advance();
        if moved {
            self.apply_committed(me);
            self.replicate(me);
        }
    }

    /// Applies the node's committed entries and answers their proposers.
    fn apply_committed(self: &Arc<Self>, me: usize) {
        loop {
            let Some((index, log_entry, replies)) = self.node(me).next_to_apply() else { break };
            self.record_commit(index, &log_entry);
            let local = self.local(me);
            let outcome = match &log_entry.payload {
                Payload::Pool(entry, _) => {
                    let applied = local.apply(log_entry.term, entry);
                    if applied.refused { Err(ProposeError::Refused) } else { Ok((*applied).clone()) }
                }
                Payload::Blank => {
                    if self.node(me).leads_in(log_entry.term) {
                        local.start_clock(log_entry.term);
                        let raft_time = local.pool().read().raft_time();
                        self.node(me).clocks.push(RaftClock::begin(log_entry.term, raft_time, clock::now()));
                    }
                    Ok(Applied::default())
                }
                Payload::Voters(_) => Ok(Applied::default()),
            };
            for reply in replies {
                self.answer(me, reply, outcome.clone());
            }
        }
        self.node(me).compact(self.config.log_max);
    }

    /// Checks an entry against earlier commits, and calls `on_commit` if it is new.
    fn record_commit(&self, index: u64, log_entry: &LogEntry) {
        let at = usize::try_from(index).unwrap_or(usize::MAX);
        let mut committed = lock(&self.committed);
        match committed.terms.get(at.saturating_sub(1)) {
            Some(term) if *term != log_entry.term => {
                committed.violation =
                    Some(format!("two entries at index {index}, of terms {term} and {}", log_entry.term));
            }
            Some(_) => {}
            None => {
                committed.terms.push(log_entry.term);
                if let Payload::Voters(voters) = &log_entry.payload {
                    committed.voters = Some(Arc::clone(voters));
                }
                drop(committed);
                (self.on_commit)(index, log_entry);
            }
        }
    }

    pub(super) fn enqueue(self: &Arc<Self>, me: usize, ops: Vec<Op>, reply: Reply) {
        if !self.node(me).leads() {
            return self.answer(me, reply, Err(ProposeError::NotSent { retry: true }));
        }
        let first = self.node(me).enqueue(ops, reply);
        if first {
            let opened = self.stamp(me);
            let cluster = Arc::clone(self);
            let batch_wait = match self.rng.int(0, 99) {
                0..80 => Micros::millis(1),
                _ => self.rng.time(Micros::ZERO, self.config.batch_wait_max),
            };
            tokio::spawn(self.machines[me].run(async move {
                sleep(batch_wait).await;
                cluster.close_batch(me, opened).await;
            }));
        }
    }

    /// The stamp that the leader would give an entry now, if its Raft clock has started.
    #[must_use]
    pub fn stamp_now(&self) -> Option<Stamp> {
        let leader = self.leader()?;
        self.machines[leader].with_clocks(|| self.stamp(leader))
    }

    fn stamp(&self, me: usize) -> Option<Stamp> {
        let (local, term) = (self.local(me), self.node(me).term);
        local.stamp(term)
    }

    /// Stamps the open batch and appends it.
    async fn close_batch(self: &Arc<Self>, me: usize, opened: Option<Stamp>) {
        // A new leader waits until it has applied everything before its own first entry.
        while self.node(me).leads() && self.stamp(me).is_none() {
            sleep(Micros::millis(10)).await;
        }
        let batches = self.node(me).take_batches();
        for batch in batches {
            self.append_batch(me, batch, opened).await;
        }
    }

    async fn append_batch(
        self: &Arc<Self>,
        me: usize,
        (ops, replies): (Vec<Op>, Vec<Reply>),
        opened: Option<Stamp>,
    ) {
        let stamp = self.stamp(me).filter(|_| self.node(me).leads());
        let Some(stamp) = (if planted(Bug::StampAtBatchOpen) { opened.or(stamp) } else { stamp }) else {
            return self.refuse(me, replies);
        };
        let stamp = self.stale_stamp(me).unwrap_or(stamp);
        let stamped = self.time.now();
        if self.rng.percent(self.config.late_append_percent) {
            sleep(self.rng.time(Micros::ZERO, Micros::seconds(4))).await;
        }
        let entry = Arc::new(Entry { stamp, ops });
        let appended = self.node(me).append_as_leader(Payload::Pool(entry, stamped), replies);
        match appended {
            Ok(()) => {
                self.persist(me);
                self.replicate(me);
            }
            Err(replies) => self.refuse(me, replies),
        }
    }

    /// Sometimes returns a stamp from the clock of an earlier term that this node led.
    fn stale_stamp(&self, me: usize) -> Option<Stamp> {
        let older = self.node(me).clocks.iter().rev().skip(1).copied().collect::<Vec<_>>();
        if older.is_empty() || !self.rng.percent(self.config.stale_stamp_percent) {
            return None;
        }
        Some(self.rng.pick(&older).stamp(clock::now()))
    }

    /// Sometimes delivers a copy of these lease requests much later, to the leader of that time.
    pub(super) fn replay_later(self: &Arc<Self>, ops: &[Op]) {
        let is_lease_request = |op: &Op| {
            op.as_rate_request().is_some()
                || matches!(
                    op,
                    Op::RequestLease(_)
                        | Op::RequestSlots(_)
                        | Op::RequestAllotment(_)
                        | Op::RenewLiveness(_)
                )
        };
        let only_lease_requests = !ops.is_empty() && ops.iter().all(is_lease_request);
        if !only_lease_requests || !self.rng.percent(self.config.replay_percent) {
            return;
        }
        let (cluster, ops) = (Arc::clone(self), ops.to_vec());
        let delay = self.rng.time(Micros::seconds(3), LATE_DELAY_MAX);
        tokio::spawn(async move {
            sleep(delay).await;
            cluster.deliver_late(ops).await;
        });
    }

    /// Hands operations whose proposer has given up to the leader of this moment, while the faults last.
    pub(super) async fn deliver_late(self: &Arc<Self>, ops: Vec<Op>) {
        let Some(leader) = self.leader().filter(|_| self.time.now() < FAULTS_END) else { return };
        let cluster = Arc::clone(self);
        // No proposer waits for id 0.
        self.machines[leader].run(async move { cluster.enqueue(leader, ops, Reply::Here { id: 0 }) }).await;
    }

    fn refuse(self: &Arc<Self>, me: usize, replies: Vec<Reply>) {
        for reply in replies {
            self.answer(me, reply, Err(ProposeError::NotSent { retry: true }));
        }
    }

    fn answer(self: &Arc<Self>, me: usize, reply: Reply, outcome: ProposeResult) {
        match reply {
            Reply::Here { id } => self.finish(id, outcome),
            Reply::To { region, id } => self.send(me, region, Message::Proposed { id, outcome }),
        }
    }

    /// Delivers the outcome of proposal `id`.
    fn finish(&self, id: u64, outcome: ProposeResult) {
        if let Some(proposer) = lock(&self.calls).1.remove(&id) {
            // The proposer may have timed out.
            let _ = proposer.send(outcome);
        }
    }

    pub(super) fn call(&self) -> (u64, oneshot::Receiver<ProposeResult>) {
        let (reply, outcome) = oneshot::channel();
        let mut calls = lock(&self.calls);
        calls.0 += 1;
        let id = calls.0;
        calls.1.insert(id, reply);
        (id, outcome)
    }
}
