//! Chooses which slot map of a Redis Cluster to use, by a vote over the last answer of each node. A *shard*
//! is one of the hash slots that hold the buckets.
//!
//! Config epochs would tell the newest map, but reading them takes more rights than `CLUSTER SLOTS`. A
//! failover needs most masters, so only masters' votes are counted.

use crate::redis::connection::Address;
use crate::redis::error::CallError;
use crate::redis::slot_map::{NODES_MAX, SlotMap};
use std::sync::Arc;
use tokio::time::Instant;

pub(super) type NodeAnswer = Result<Arc<SlotMap>, CallError>;

/// The nodes to ask, beginning with those of the URL, and what they have said.
pub(super) struct SlotMapVote {
    voters: Vec<Voter>,
    /// The slot map that won the last vote.
    known: Option<Arc<SlotMap>>,
}

struct Voter {
    address: Address,
    is_configured: bool,
    /// The node's last answer, with the time of the question or of the failure.
    answer: Option<(NodeAnswer, Instant)>,
    /// The node's last slot map or, before its first answer, the map that listed the node.
    map: Option<Arc<SlotMap>>,
    /// When the shards' masters last changed in this node's map.
    changed_at: Option<Instant>,
}

impl Voter {
    fn new(address: Address, is_configured: bool, map: Option<Arc<SlotMap>>) -> Self {
        Self { address, is_configured, answer: None, map, changed_at: None }
    }

    fn vote(&self) -> Option<&Arc<SlotMap>> {
        self.answer.as_ref()?.0.as_ref().ok()
    }

    fn has_answered(&self, since: Instant) -> bool {
        self.answer.as_ref().is_some_and(|(_, at)| *at >= since)
    }
}

impl SlotMapVote {
    pub(super) fn new(configured: &[Address]) -> Self {
        let mut voters: Vec<Voter> = Vec::new();
        for address in configured {
            if voters.iter().all(|voter| voter.address != *address) {
                voters.push(Voter::new(address.clone(), true, None));
            }
        }
        Self { voters, known: None }
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.voters.iter().map(|voter| &voter.address)
    }

    pub(super) fn record(&mut self, address: &Address, answer: NodeAnswer, at: Instant) {
        let Some(voter) = self.voters.iter_mut().find(|voter| voter.address == *address) else { return };
        if let Ok(map) = &answer
            && voter.map.replace(Arc::clone(map)).is_some_and(|last| last.owners != map.owners)
        {
            voter.changed_at = Some(at);
        }
        voter.answer = Some((answer, at));
    }

    /// Makes the nodes of the winning `map` voters. Other nodes remain voters as long as they answer for the
    /// same cluster.
    pub(super) fn learn(&mut self, map: &Arc<SlotMap>) {
        let learnt = self.voters.extract_if(.., |voter| !voter.is_configured);
        let (listed, others): (Vec<_>, Vec<_>) = learnt.partition(|voter| map.node(&voter.address).is_some());
        let most = self.voters.len() + NODES_MAX;
        self.voters.extend(listed);
        for node in &map.nodes {
            if self.addresses().all(|address| *address != node.address) {
                self.voters.push(Voter::new(node.address.clone(), false, Some(Arc::clone(map))));
            }
        }
        let answers = |voter: &Voter| voter.vote().is_some_and(|vote| vote.is_same_cluster(map));
        self.voters.extend(others.into_iter().filter(answers));
        self.voters.truncate(most);
        self.known = Some(Arc::clone(map));
    }

    /// The outcome of a look-up that began at `since`, or `None` while more answers are needed. Earlier
    /// answers vote too, so that a stale node does not win by being the quickest.
    pub(super) fn outcome(&self, since: Instant, awaits_all: bool) -> Option<NodeAnswer> {
        let is_complete = self.voters.iter().all(|voter| voter.has_answered(since));
        if awaits_all && !is_complete {
            return None;
        }
        match self.winners().into_iter().find(|(voter, _)| voter.has_answered(since)) {
            Some((_, map)) => Some(Ok(Arc::clone(map))),
            None => is_complete.then(|| Err(self.failure())),
        }
    }

    /// The nodes on the winning side, each with its slot map. The side with most masters that agree on the
    /// shards' owners wins. In a tie the side whose map changed last wins, and then that of the earliest
    /// node.
    fn winners(&self) -> Vec<(&Voter, &Arc<SlotMap>)> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let votes = || {
            let all = self.voters.iter().filter_map(|voter| Some((voter, voter.vote()?)));
            all.filter(|(_, map)| map.is_same_cluster(cluster))
        };
        let parties = votes()
            .map(|(_, map)| votes().filter(|(_, other)| other.owners == map.owners).collect::<Vec<_>>());
        let strongest = parties.rev().max_by_key(|party| {
            let own_entries = party.iter().filter_map(|(voter, map)| map.node(&voter.address));
            let changed_at = party.iter().filter_map(|(voter, _)| voter.changed_at).max();
            (own_entries.filter(|node| node.is_master).count(), changed_at, party.len())
        });
        strongest.unwrap_or_default()
    }

    /// A map that identifies the cluster behind the URL. Only the URL's own nodes can show that it is now a
    /// different cluster, because a discovered address may have been reassigned.
    fn cluster(&self) -> Option<&Arc<SlotMap>> {
        let configured = || self.voters.iter().filter(|voter| voter.is_configured).filter_map(Voter::vote);
        let is_known =
            |map: &&Arc<SlotMap>| self.known.as_ref().is_some_and(|known| known.is_same_cluster(map));
        configured().find(is_known).or_else(|| configured().next()).or(self.known.as_ref())
    }

    fn failure(&self) -> CallError {
        let configured = self.voters.iter().filter(|voter| voter.is_configured);
        let last = configured.rev().find_map(|voter| voter.answer.as_ref()?.0.as_ref().err());
        let why = last.map(CallError::to_string).unwrap_or_default();
        CallError::Unknown(format!("no node returned the slot map; last error: {why}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::slot_map::ClusterNode;
    use std::time::Duration;

    fn at(name: char) -> Address {
        Address::Tcp(name.into(), 1)
    }

    /// Each letter is a node. The first master owns the shards.
    fn map(masters: &str, replicas: &str) -> Arc<SlotMap> {
        let node = |name| ClusterNode {
            address: at(name),
            id: Some(name.into()),
            hostname: None,
            is_master: masters.contains(name),
        };
        let nodes = masters.chars().chain(replicas.chars()).map(node).collect();
        Arc::new(SlotMap { owners: masters.chars().take(1).map(at).collect(), nodes })
    }

    /// A tally whose URL names `a`, and its clock.
    struct Poll(SlotMapVote, Instant);

    impl Poll {
        fn knowing(known: &Arc<SlotMap>) -> Self {
            let mut tally = SlotMapVote::new(&[at('a')]);
            tally.learn(known);
            Self(tally, Instant::now())
        }

        /// A look-up in which only these nodes answer, or fail. Returns the owner.
        fn look_up(&mut self, answers: &[(&str, Option<&Arc<SlotMap>>)]) -> Option<Result<Address, ()>> {
            self.1 += Duration::from_secs(1);
            for (names, map) in answers {
                let answer = map.cloned().ok_or(CallError::Unknown("away".to_owned()));
                names.chars().for_each(|name| self.0.record(&at(name), answer.clone(), self.1));
            }
            let outcome = self.0.outcome(self.1, false)?.inspect(|map| self.0.learn(map));
            Some(outcome.map(|map| map.owners[0].clone()).map_err(drop))
        }
    }

    #[test]
    fn a_cut_off_master_is_outvoted_with_all_its_replicas() {
        let (old, new) = (map("abc", "defgh"), map("dbc", ""));
        let answers = [("aefgh", Some(&old)), ("bcd", Some(&new))];
        assert_eq!(Poll::knowing(&old).look_up(&answers), Some(Ok(at('d'))));
    }

    #[test]
    fn of_two_masters_the_one_that_has_changed_wins_and_stays() {
        let (old, new) = (map("a", "b"), map("b", ""));
        let mut poll = Poll::knowing(&old);
        for _ in 0..3 {
            assert_eq!(poll.look_up(&[("a", Some(&old)), ("b", Some(&new))]), Some(Ok(at('b'))));
        }
    }

    #[test]
    fn a_stale_node_does_not_win_by_being_the_quickest() {
        let (old, new) = (map("abc", "d"), map("dbc", ""));
        let mut poll = Poll::knowing(&old);
        assert_eq!(poll.look_up(&[("a", Some(&old))]), Some(Ok(at('a'))));
        "bcd".chars().for_each(|late| poll.0.record(&at(late), Ok(Arc::clone(&new)), poll.1));
        assert_eq!(poll.look_up(&[("a", Some(&old))]), None);
        assert_eq!(poll.look_up(&[("b", Some(&new))]), Some(Ok(at('d'))));
    }

    #[test]
    fn only_the_url_leads_to_another_cluster() {
        let (own, other) = (map("abc", ""), map("xy", ""));
        let mut poll = Poll::knowing(&own);
        assert_eq!(poll.look_up(&[("ab", None), ("c", Some(&other))]), Some(Err(())));
        assert_eq!(poll.look_up(&[("a", Some(&other)), ("bc", Some(&own))]), Some(Ok(at('x'))));
        assert_eq!(Vec::from_iter(poll.0.addresses().cloned()), ['a', 'x', 'y'].map(at));
    }
}
