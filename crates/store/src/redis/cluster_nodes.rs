//! Finds the masters of a Redis Cluster by asking the nodes in the URL, and all nodes that they name.
//!
//! Each node is asked by a task of its own, so none waits for another. A look-up asks them all, and the
//! module `tally` takes a vote over their slot maps. If a stale map wins, a `MOVED` error reveals that later.
//! A *shard* is one of the hash slots that hold the buckets.

mod tally;

use self::tally::{NodeAnswer, SlotMapVote};
use super::connection::{Address, ask};
use super::dialer::Dialer;
use super::error::CallError;
use super::slot_map::SlotMap;
use fred::clients::Client;
use fred::types::Value;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};

/// How long a look-up waits for all nodes to answer. Callers within this time share the look-up, and a later
/// caller asks the nodes again.
const ROUND: Duration = Duration::from_millis(100);
/// How long a connection to a node is reused. Each new connection resolves the node's name again.
const CONNECTION_KEPT_FOR: Duration = Duration::from_secs(3);

/// The last slot map of each Cluster, keyed by the nodes in its URL. It is static because a standby daemon
/// creates a new store when it takes over, which must also work while the URL's nodes are down.
static LAST_MAPS: Mutex<Vec<(Vec<Address>, Arc<SlotMap>)>> = Mutex::new(Vec::new());

pub(super) struct ClusterNodes {
    shared: Arc<PollingState>,
    pollers: Mutex<Vec<NodePoller>>,
}

struct PollingState {
    dialer: Arc<Dialer>,
    configured: Vec<Address>,
    /// When the nodes were last asked for their slot maps.
    round: watch::Sender<Option<Instant>>,
    tally: watch::Sender<SlotMapVote>,
}

/// The task that asks one node. Dropping this aborts it.
struct NodePoller(Address, JoinHandle<()>);

impl ClusterNodes {
    pub(super) fn new(dialer: Arc<Dialer>, configured: Vec<Address>) -> Self {
        let mut tally = SlotMapVote::new(&configured);
        if let Some((_, map)) = lock(&LAST_MAPS).iter().find(|(nodes, _)| *nodes == configured) {
            dialer.names.update(map);
            tally.learn(map);
        }
        let (round, tally) = (watch::Sender::new(None), watch::Sender::new(tally));
        Self {
            shared: Arc::new(PollingState { dialer, configured, round, tally }),
            pollers: Mutex::default(),
        }
    }

    /// The address of each shard's master.
    pub(super) async fn locate(&self) -> Result<Vec<Address>, CallError> {
        let mut tally = self.shared.tally.subscribe();
        let since = self.join_round();
        let mut round = since;
        loop {
            let outcome = tally.borrow_and_update().outcome(since, Instant::now() < since + ROUND);
            if let Some(outcome) = outcome {
                return outcome.inspect(|map| self.learn(map)).map(|map| map.owners.clone());
            }
            if timeout_at(round + ROUND, tally.changed()).await.is_err() {
                let outcome = tally.borrow().outcome(since, false);
                // A node that was down may be back before a silent one has timed out.
                if outcome.is_none() {
                    round = self.join_round();
                }
            }
        }
    }

    /// Begins a round of asking all nodes, unless one has just begun. Returns when the round began.
    fn join_round(&self) -> Instant {
        let mut pollers = lock(&self.pollers);
        if let Some(began) = self.shared.round.borrow().filter(|began| began.elapsed() < ROUND) {
            return began;
        }
        let began = Instant::now();
        self.shared.round.send_replace(Some(began));
        let addresses: Vec<Address> = self.shared.tally.borrow().addresses().cloned().collect();
        // A task ends with the runtime of the call that has spawned it.
        pollers.retain(|NodePoller(address, task)| addresses.contains(address) && !task.is_finished());
        for address in addresses {
            if pollers.iter().all(|poller| poller.0 != address) {
                let task = tokio::spawn(Arc::clone(&self.shared).ask_each_round(address.clone()));
                pollers.push(NodePoller(address, task));
            }
        }
        began
    }

    fn learn(&self, map: &Arc<SlotMap>) {
        let PollingState { dialer, configured, tally, .. } = &*self.shared;
        dialer.names.update(map);
        tally.send_modify(|tally| tally.learn(map));
        let mut last_maps = lock(&LAST_MAPS);
        last_maps.retain(|(nodes, _)| nodes != configured);
        last_maps.push((configured.clone(), Arc::clone(map)));
    }
}

impl PollingState {
    /// Asks one node for its slot map in each round, beginning with the current one. Never returns.
    async fn ask_each_round(self: Arc<Self>, address: Address) {
        let mut rounds = self.round.subscribe();
        loop {
            if let Err(error) = self.ask_on_one_connection(&address, &mut rounds).await {
                self.tally.send_modify(|tally| tally.record(&address, Err(error), Instant::now()));
            }
            // Cannot fail, because `self` owns the sender.
            let _ = rounds.changed().await;
        }
    }

    async fn ask_on_one_connection(
        &self,
        address: &Address,
        rounds: &mut watch::Receiver<Option<Instant>>,
    ) -> Result<(), CallError> {
        let (client, mut task) = self.dialer.dial_server(address).await?;
        let until = Instant::now() + CONNECTION_KEPT_FOR;
        loop {
            rounds.mark_unchanged();
            let (asked_at, map) = (Instant::now(), self.read_map(&client, address).await?);
            self.tally.send_modify(|tally| tally.record(address, Ok(map), asked_at));
            tokio::select! {
                biased;
                () = task.lost() => return Ok(()),
                () = sleep_until(until) => return Ok(()),
                _ = rounds.changed() => {}
            }
        }
    }

    async fn read_map(&self, client: &Client, address: &Address) -> NodeAnswer {
        let is_only_node = self.configured == std::slice::from_ref(address);
        let map = match ask(client, "CLUSTER", vec![Value::from_static_str("SLOTS")]).await {
            Err(CallError::Refused(why)) if is_only_node && why.starts_with("ERR") => {
                SlotMap::of_proxy(address)
            }
            answer => SlotMap::parse(&answer?, address)?,
        };
        Ok(Arc::new(map))
    }
}

impl Drop for NodePoller {
    fn drop(&mut self) {
        self.1.abort();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::config::RedisConfig;
    use crate::redis::location::Location;
    use futures::future::join_all;
    use quorate_testing::untimed;
    use std::cell::Cell;
    use tokio::net::TcpListener;

    async fn listening<const N: usize>() -> (ClusterNodes, [TcpListener; N]) {
        let bound = join_all([(); N].map(|()| TcpListener::bind("127.0.0.1:0"))).await;
        let listeners = Vec::from_iter(bound.into_iter().map(Result::unwrap));
        let hosts = Vec::from_iter(listeners.iter().map(|node| node.local_addr().unwrap().to_string()));
        let config = RedisConfig {
            url: format!("redis-cluster://{}", hosts.join(",")),
            url_source: None,
            tls: None,
            timeout: ROUND,
            cluster: "c".to_owned(),
            region: "r".to_owned(),
            placement: Default::default(),
        };
        let (location, logins) = Location::parse(&config.url).unwrap();
        let hosts = location.hosts().to_vec();
        let nodes = ClusterNodes::new(Arc::new(Dialer::new(&config, location, logins)), hosts);
        (nodes, listeners.try_into().unwrap())
    }

    #[tokio::test]
    async fn concurrent_calls_share_one_look_up() {
        let ((nodes, [listener]), connections) = (listening().await, Cell::new(0));
        let hang_up = async {
            while listener.accept().await.is_ok() {
                connections.set(connections.get() + 1);
            }
        };
        let calls = || async {
            for _ in 0..5 {
                nodes.locate().await.unwrap_err();
            }
        };
        let rounds = untimed(async {
            for round in 1..=3 {
                join_all((0..12).map(|_| calls())).await;
                assert_eq!(connections.get(), round);
                tokio::time::advance(ROUND).await;
            }
        });
        tokio::select! {
            () = rounds => {}
            () = hang_up => panic!("the listener has failed"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_awaited_for_one_round() {
        let ((nodes, [_silent, _other]), began) = (listening().await, Instant::now());
        let other = &nodes.shared.configured[1];
        let map = Arc::new(SlotMap::of_proxy(other));
        nodes.shared.tally.send_modify(|tally| tally.record(other, Ok(Arc::clone(&map)), began));
        assert_eq!(nodes.locate().await, Ok(map.owners.clone()));
        assert_eq!(Instant::now(), began + ROUND);
    }
}
