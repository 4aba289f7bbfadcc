//! One node's state machine. It reads no clock, draws no random number and sends nothing itself.

use super::entry::{LogEntry, Payload, ProposeResult};
use quorate_pool::{Op, Pool, RaftClock};
use quorate_quota::amount::Micros;
use quorate_raft::LocalPool;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const HEARTBEAT: Micros = Micros::millis(250);
/// The leader resends entries that stay unacknowledged this long.
const RESEND: Micros = Micros::millis(900);
/// The most entries in one message.
const BATCH: usize = 64;

#[derive(Clone, Debug)]
pub enum Message {
    Vote { term: u64, last: (u64, u64) },
    Voted { term: u64, granted: bool },
    Append(Append),
    Snapshot { term: u64, snapshot: Arc<Snapshot> },
    Appended { term: u64, upto: u64, success: bool },
    Propose { id: u64, ops: Vec<Op> },
    Proposed { id: u64, outcome: ProposeResult },
}

#[derive(Clone, Debug)]
pub struct Append {
    term: u64,
    previous: (u64, u64),
    entries: Vec<LogEntry>,
    commit: u64,
}

/// Where the answer to a proposal goes.
#[derive(Clone, Copy, Debug)]
pub enum Reply {
    Here { id: u64 },
    To { region: usize, id: u64 },
}

/// The state that precedes the first entry of the log.
#[derive(Clone, Debug)]
pub struct Snapshot {
    index: u64,
    term: u64,
    pool: Pool,
    voters: Arc<Vec<usize>>,
}

#[derive(Debug)]
enum Role {
    Follower,
    Candidate { votes: BTreeSet<usize> },
    Leader { peers: Vec<Peer> },
}

#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    matched: u64,
    sent: u64,
    sent_at: Micros,
    commit_sent: u64,
    /// When the leader last rewound `sent` after a rejected append.
    rewound_at: Option<Micros>,
}

#[derive(Debug)]
pub struct Node {
    pub up: bool,
    pub local: Arc<LocalPool>,
    // Persisted immediately.
    pub term: u64,
    vote: Option<usize>,
    /// The policy version that the region has acknowledged.
    pub acknowledged: u64,
    /// A new node takes no part in elections until its log has this index. Earlier voters mean the node that
    /// it replaces, which a real cluster tells apart by its id.
    votes_from: u64,
    snapshot: Arc<Snapshot>,
    /// The commit index, as far as an irrevocable entry has needed it. A real log keeps nearly all of it.
    kept_commit: u64,
    // Persisted up to `durable`.
    log: Vec<LogEntry>,
    durable: u64,
    // Lost in a crash.
    commit: u64,
    applied: u64,
    role: Role,
    pub leader: Option<usize>,
    pub election_at: Micros,
    /// The Raft clocks of the terms that this node led, oldest first.
    pub clocks: Vec<RaftClock>,
    queue: Vec<(Vec<Op>, Reply)>,
    replies: BTreeMap<u64, Vec<Reply>>,
    voters: Arc<Vec<usize>>,
}

impl Node {
    pub fn new((pool, voters): (Pool, usize)) -> Self {
        let voters = Arc::new((0..voters).collect::<Vec<_>>());
        let local = Arc::new(LocalPool::new(pool.clone()));
        let snapshot = Arc::new(Snapshot { index: 0, term: 0, pool, voters: Arc::clone(&voters) });
        Self {
            up: false,
            local,
            term: 1,
            vote: None,
            acknowledged: 0,
            votes_from: 0,
            snapshot,
            kept_commit: 0,
            log: Vec::new(),
            durable: 0,
            commit: 0,
            applied: 0,
            role: Role::Follower,
            leader: None,
            election_at: Micros::ZERO,
            clocks: Vec::new(),
            queue: Vec::new(),
            replies: BTreeMap::new(),
            voters,
        }
    }

    pub fn start(&mut self, election_at: Micros) {
        self.up = true;
        self.election_at = election_at;
        self.local = Arc::new(LocalPool::new(self.snapshot.pool.clone()));
        (self.commit, self.applied) = (self.snapshot.index.max(self.kept_commit), self.snapshot.index);
    }

    /// Replaces a stopped node with a new one, once entries up to `committed` have removed it.
    pub fn lose_disk(&mut self, genesis: (Pool, usize), committed: u64) {
        *self = Self { votes_from: committed, ..Self::new(genesis) };
    }

    /// Whether the node may vote and campaign.
    pub fn may_vote(&self) -> bool {
        self.last().0 >= self.votes_from
    }

    /// Forgets the progress of a follower that lost its disk.
    pub fn forget_peer(&mut self, region: usize) {
        if let Role::Leader { peers } = &mut self.role
            && let Some(peer) = peers.get_mut(region)
        {
            *peer = Peer::default();
        }
    }

    pub fn crash(&mut self) {
        self.up = false;
        self.truncate(self.durable);
        (self.role, self.leader) = (Role::Follower, None);
        self.clocks.clear();
        self.queue.clear();
        self.replies.clear();
    }

    pub fn describe(&self) -> String {
        let role = match &self.role {
            Role::Follower => "follows",
            Role::Candidate { .. } => "stands",
            Role::Leader { .. } => "leads",
        };
        let (last, term) = self.last();
        format!(
            "up {}, {role} in term {}, log to {last} of term {term}, {} durable, {} committed, {} applied",
            self.up, self.term, self.durable, self.commit, self.applied
        )
    }

    pub fn leads(&self) -> bool {
        self.up && matches!(self.role, Role::Leader { .. })
    }

    pub fn leads_in(&self, term: u64) -> bool {
        self.leads() && self.term == term
    }

    pub fn voters(&self) -> &[usize] {
        &self.voters
    }

    /// Whether the log holds an uncommitted change of voters.
    pub fn is_changing(&self) -> bool {
        let behind = usize::try_from(self.commit - self.snapshot.index).unwrap_or(usize::MAX);
        self.log.iter().skip(behind).any(|entry| matches!(entry.payload, Payload::Voters(_)))
    }

    /// Whether an entry of the current term is committed.
    pub fn has_committed(&self) -> bool {
        self.term_at(self.commit) == Some(self.term)
    }

    /// Index and term of the last entry.
    pub fn last(&self) -> (u64, u64) {
        (
            self.snapshot.index + self.log.len() as u64,
            self.log.last().map_or(self.snapshot.term, |entry| entry.term),
        )
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.snapshot.index)? {
            0 => Some(self.snapshot.term),
            n => self.log.get(usize::try_from(n - 1).ok()?).map(|entry| entry.term),
        }
    }

    pub fn append(&mut self, payload: Payload) {
        self.log.push(LogEntry { term: self.term, payload });
        self.read_voters();
    }

    fn truncate(&mut self, to: u64) {
        let keep = usize::try_from(to.saturating_sub(self.snapshot.index)).unwrap_or(usize::MAX);
        if keep < self.log.len() {
            self.log.truncate(keep);
            self.durable = self.durable.min(to);
            self.replies.retain(|index, _| *index <= to);
            self.read_voters();
        }
    }

    fn read_voters(&mut self) {
        let newest = self.log.iter().rev().find_map(|entry| match &entry.payload {
            Payload::Voters(voters) => Some(Arc::clone(voters)),
            _ => None,
        });
        self.voters = newest.unwrap_or_else(|| Arc::clone(&self.snapshot.voters));
    }

    // Elections

    pub fn campaign(&mut self, me: usize, election_at: Micros) -> (Message, Arc<Vec<usize>>) {
        self.step_down(self.term + 1, election_at);
        self.vote = Some(me);
        self.role = Role::Candidate { votes: BTreeSet::from([me]) };
        (Message::Vote { term: self.term, last: self.last_for_votes() }, Arc::clone(&self.voters))
    }

    /// Term and index of the last entry, in the order in which elections compare them.
    fn last_for_votes(&self) -> (u64, u64) {
        let (index, term) = self.last();
        (term, index)
    }

    pub fn vote(&mut self, from: usize, term: u64, last: (u64, u64), election_at: Micros) -> Message {
        if term > self.term {
            // Only a granted vote resets the election timer.
            let own = self.election_at;
            self.step_down(term, own);
        }
        let free = self.may_vote() && self.vote.is_none_or(|vote| vote == from);
        let granted = term == self.term && free && last >= self.last_for_votes();
        if granted {
            self.vote = Some(from);
            self.election_at = election_at;
        }
        Message::Voted { term: self.term, granted }
    }

    pub fn on_voted(&mut self, from: usize, term: u64, granted: bool) -> bool {
        if term > self.term {
            let own = self.election_at;
            self.step_down(term, own);
        }
        match &mut self.role {
            Role::Candidate { votes } if term == self.term && granted => votes.insert(from),
            _ => false,
        }
    }

    /// Makes a candidate with a majority the leader. Returns whether it did.
    pub fn elect(&mut self, nodes: usize) -> bool {
        let Role::Candidate { votes } = &self.role else { return false };
        let have = self.voters.iter().filter(|voter| votes.contains(voter)).count();
        if have * 2 <= self.voters.len() {
            return false;
        }
        let sent = self.last().0;
        self.role = Role::Leader { peers: vec![Peer { sent, ..Peer::default() }; nodes] };
        self.leader = self.vote;
        self.append(Payload::Blank);
        true
    }

    fn step_down(&mut self, term: u64, election_at: Micros) {
        if term > self.term {
            (self.term, self.vote) = (term, None);
        }
        (self.role, self.leader, self.election_at) = (Role::Follower, None, election_at);
    }

    // Replication

    /// The leader's next message for `to`, if one is due.
    pub fn next_message(
        &mut self,
        me: usize,
        to: usize,
        now: Micros,
        announce_commits: bool,
    ) -> Option<Message> {
        let (last, _) = self.last();
        let (term, commit, snapshot) = (self.term, self.commit, Arc::clone(&self.snapshot));
        let Role::Leader { peers } = &mut self.role else { return None };
        let peer = peers.get_mut(to).filter(|_| to != me)?;
        if peer.sent > peer.matched && now - peer.sent_at > RESEND {
            peer.sent = peer.matched;
        }
        let heartbeat_due = now - peer.sent_at > HEARTBEAT;
        if peer.sent >= last && !heartbeat_due && !(announce_commits && commit > peer.commit_sent) {
            return None;
        }
        (peer.sent_at, peer.commit_sent) = (now, commit);
        let previous = peer.sent;
        if previous < snapshot.index {
            peer.sent = snapshot.index;
            return Some(Message::Snapshot { term, snapshot });
        }
        let skip = usize::try_from(previous - snapshot.index).unwrap_or(usize::MAX);
        let entries: Vec<LogEntry> = self.log.iter().skip(skip).take(BATCH).cloned().collect();
        peer.sent = previous + entries.len() as u64;
        let previous = (previous, self.term_at(previous)?);
        Some(Message::Append(Append { term, previous, entries, commit }))
    }

    /// Returns the reply, and the index and term that must be synced before sending it.
    pub fn on_append(
        &mut self,
        from: usize,
        append: Append,
        election_at: Micros,
    ) -> (Message, Option<(u64, u64)>) {
        if append.term < self.term {
            return (Message::Appended { term: self.term, upto: 0, success: false }, None);
        }
        self.step_down(append.term, election_at);
        self.leader = Some(from);
        let (mut at, term) = append.previous;
        let known = at <= self.commit || self.term_at(at) == Some(term);
        if !known {
            // The committed prefix always matches.
            return (Message::Appended { term: self.term, upto: self.commit, success: false }, None);
        }
        for entry in append.entries {
            at += 1;
            if at <= self.commit || self.term_at(at) == Some(entry.term) {
                continue;
            }
            self.truncate(at - 1);
            self.log.push(entry);
        }
        self.read_voters();
        self.commit = self.commit.max(append.commit.min(at));
        let stored = self.term_at(at).filter(|_| at > self.durable).map(|term| (at, term));
        (Message::Appended { term: self.term, upto: at, success: true }, stored)
    }

    pub fn on_snapshot(
        &mut self,
        from: usize,
        term: u64,
        snapshot: &Arc<Snapshot>,
        election_at: Micros,
    ) -> Message {
        if term < self.term {
            return Message::Appended { term: self.term, upto: 0, success: false };
        }
        self.step_down(term, election_at);
        self.leader = Some(from);
        if snapshot.index > self.commit && self.term_at(snapshot.index) == Some(snapshot.term) {
            // Keep a log that matches the snapshot: later entries may have committed because this node has
            // them (section 7).
            (self.commit, self.durable) = (snapshot.index, self.durable.max(snapshot.index));
        } else if snapshot.index > self.commit {
            self.log.clear();
            self.replies.clear();
            self.snapshot = Arc::clone(snapshot);
            (self.commit, self.applied, self.durable) = (snapshot.index, snapshot.index, snapshot.index);
            self.local.restore(snapshot.pool.clone());
            self.read_voters();
        }
        Message::Appended { term: self.term, upto: snapshot.index, success: true }
    }

    /// Handles a follower's reply. Returns whether there is more to send.
    pub fn on_appended(&mut self, from: usize, (term, upto, success): (u64, u64, bool), now: Micros) -> bool {
        if term > self.term {
            let own = self.election_at;
            self.step_down(term, own);
        }
        let last = self.last().0;
        let Role::Leader { peers } = &mut self.role else { return false };
        let Some(peer) = peers.get_mut(from).filter(|_| term == self.term) else { return false };
        if success {
            peer.matched = peer.matched.max(upto);
            peer.sent = peer.sent.max(peer.matched);
        } else {
            // The follower also rejects every later append in flight. Resending for each rejection would
            // flood a link that duplicates messages.
            if peer.rewound_at.is_some_and(|at| now - at < HEARTBEAT) {
                return false;
            }
            peer.rewound_at = Some(now);
            peer.sent = upto.max(peer.matched);
        }
        peer.sent < last
    }

    /// Marks the log durable up to `upto`. Returns false if that entry was overwritten during the sync.
    pub fn on_synced(&mut self, me: usize, upto: u64, term: u64) -> bool {
        let unchanged = upto <= self.snapshot.index || self.term_at(upto) == Some(term);
        if unchanged {
            self.durable = self.durable.max(upto);
            let durable = self.durable;
            if let Role::Leader { peers } = &mut self.role
                && let Some(own) = peers.get_mut(me)
            {
                own.matched = own.matched.max(durable);
            }
        }
        unchanged
    }

    /// Commits the entries that a majority has, counting copies only for the current term (section 5.4.2).
    pub fn advance(&mut self) -> bool {
        let Role::Leader { peers } = &self.role else { return false };
        let mut matched: Vec<u64> = self.voters.iter().map(|v| peers[*v].matched).collect();
        matched.sort_unstable();
        let Some(majority) = matched.get(matched.len().saturating_sub(1) / 2).copied() else { return false };
        let moved = majority > self.commit && self.term_at(majority) == Some(self.term);
        if moved {
            self.commit = majority;
        }
        moved
    }

    pub fn next_to_apply(&mut self) -> Option<(u64, LogEntry, Vec<Reply>)> {
        if self.applied >= self.commit {
            return None;
        }
        let at = usize::try_from(self.applied - self.snapshot.index).ok()?;
        let entry = self.log.get(at)?.clone();
        self.applied += 1;
        if matches!(&entry.payload, Payload::Pool(entry, _) if entry.is_irrevocable()) {
            self.kept_commit = self.kept_commit.max(self.applied);
            self.durable = self.durable.max(self.applied);
        }
        Some((self.applied, entry, self.replies.remove(&self.applied).unwrap_or_default()))
    }

    pub fn compact(&mut self, log_max: usize) {
        let applied = usize::try_from(self.applied - self.snapshot.index).unwrap_or(0);
        if self.log.len() <= log_max || self.durable < self.applied {
            return;
        }
        let kept = self.log.split_off(applied);
        let behind = std::mem::replace(&mut self.log, kept);
        let voters = behind.iter().rev().find_map(|entry| match &entry.payload {
            Payload::Voters(voters) => Some(Arc::clone(voters)),
            _ => None,
        });
        let voters = voters.unwrap_or_else(|| Arc::clone(&self.snapshot.voters));
        let term = behind.last().map_or(self.snapshot.term, |entry| entry.term);
        let pool = self.local.pool().read().clone();
        self.snapshot = Arc::new(Snapshot { index: self.applied, term, pool, voters });
    }

    // Proposals

    /// Returns whether this proposal opens a batch.
    pub fn enqueue(&mut self, ops: Vec<Op>, reply: Reply) -> bool {
        self.queue.push((ops, reply));
        self.queue.len() == 1
    }

    /// Proposals share an entry, unless both have an outcome.
    pub fn take_batches(&mut self) -> Vec<(Vec<Op>, Vec<Reply>)> {
        let reports_policy_outcome = |ops: &[Op]| ops.iter().any(Op::reports_policy_outcome);
        let (mut closed, mut open) = (Vec::new(), (Vec::new(), Vec::new()));
        for (ops, reply) in std::mem::take(&mut self.queue) {
            if reports_policy_outcome(&ops) && reports_policy_outcome(&open.0) {
                closed.push(std::mem::take(&mut open));
            }
            open.0.extend(ops);
            open.1.push(reply);
        }
        closed.push(open);
        closed
    }

    /// Appends in the current term, which may be later than the stamp's. Returns the replies if the node does
    /// not lead.
    pub fn append_as_leader(&mut self, payload: Payload, replies: Vec<Reply>) -> Result<(), Vec<Reply>> {
        if !self.leads() {
            return Err(replies);
        }
        self.append(payload);
        self.replies.insert(self.last().0, replies);
        Ok(())
    }
}
