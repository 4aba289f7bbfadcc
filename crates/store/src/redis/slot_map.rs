//! The slot map of a Redis Cluster, as one node reports it in `CLUSTER SLOTS`. A *shard* is one of the hash
//! slots that hold the buckets.

use super::connection::Address;
use super::error::CallError;
use super::slots::{SHARDS, slot};
use fred::types::Value;

/// The most nodes that are kept: enough for a master and a replica for each shard.
pub(super) const NODES_MAX: usize = 2 * SHARDS;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SlotMap {
    /// The master of each shard.
    pub(super) owners: Vec<Address>,
    /// The cluster's nodes: the shards' masters, then the other masters, then the Redis replicas.
    pub(super) nodes: Vec<ClusterNode>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClusterNode {
    pub(super) address: Address,
    pub(super) id: Option<String>,
    pub(super) hostname: Option<String>,
    pub(super) is_master: bool,
}

impl SlotMap {
    /// The map for a proxy that shards by hash tag and has no `CLUSTER` command: it owns every shard.
    pub(super) fn of_proxy(address: &Address) -> Self {
        Self { owners: vec![address.clone(); SHARDS], nodes: Vec::new() }
    }

    /// Reads the answer of the node `asked` to `CLUSTER SLOTS`: `[[first, last, master, replica...], ...]`.
    pub(super) fn parse(answer: &Value, asked: &Address) -> Result<Self, CallError> {
        let malformed = || CallError::Unknown("CLUSTER SLOTS makes no sense".to_owned());
        let Value::Array(ranges) = answer else { return Err(malformed()) };
        let (mut masters, mut replicas) = (Vec::new(), Vec::new());
        for range in ranges {
            let [first, last, master, others @ ..] = elements(range) else { return Err(malformed()) };
            let slots = first.as_u64().zip(last.as_u64()).ok_or_else(malformed)?;
            masters.push((slots.0..=slots.1, ClusterNode::parse(master, asked, true).ok_or_else(malformed)?));
            replicas.extend(others.iter().filter_map(|replica| ClusterNode::parse(replica, asked, false)));
        }
        let owner = |shard| {
            let slot = u64::from(slot(shard));
            let found = masters.iter().find(|(slots, _)| slots.contains(&slot)).map(|(_, master)| master);
            found.ok_or_else(|| CallError::Unknown(format!("no node serves slot {slot}")))
        };
        let owners = (0..SHARDS).map(owner).collect::<Result<Vec<_>, _>>()?;
        let mut nodes: Vec<ClusterNode> = Vec::new();
        for node in owners.iter().copied().chain(masters.iter().map(|(_, master)| master)).chain(&replicas) {
            if nodes.len() < NODES_MAX && nodes.iter().all(|known| known.address != node.address) {
                nodes.push(node.clone());
            }
        }
        Ok(Self { owners: owners.iter().map(|owner| owner.address.clone()).collect(), nodes })
    }

    pub(super) fn node(&self, address: &Address) -> Option<&ClusterNode> {
        self.nodes.iter().find(|node| node.address == *address)
    }

    /// Whether both maps describe the same cluster: they have a node id in common, or neither has any ids.
    pub(super) fn is_same_cluster(&self, other: &Self) -> bool {
        self.ids().any(|id| other.ids().any(|other| other == id))
            || self.ids().chain(other.ids()).next().is_none()
    }

    fn ids(&self) -> impl Iterator<Item = &String> {
        self.nodes.iter().filter_map(|node| node.id.as_ref())
    }
}

impl ClusterNode {
    /// Reads `[host, port, id, ["hostname", name]]`.
    fn parse(value: &Value, asked: &Address, is_master: bool) -> Option<Self> {
        let fields = elements(value);
        let text = |at: usize| fields.get(at).and_then(Value::as_string).filter(|text| !text.is_empty());
        // A node that does not know its own name leaves it out.
        let host = match (text(0).filter(|host| host != "?"), asked) {
            (Some(host), _) => host,
            (None, Address::Tcp(host, _)) => host.clone(),
            (None, Address::Socket(_)) => return None,
        };
        let address = Address::Tcp(host, u16::try_from(fields.get(1)?.as_u64()?).ok()?);
        let details = fields.get(3).map_or(&[][..], elements).iter().filter_map(Value::as_string);
        let hostname = details.skip_while(|key| key != "hostname").nth(1);
        Some(Self { address, id: text(2), hostname, is_master })
    }
}

fn elements(value: &Value) -> &[Value] {
    if let Value::Array(elements) = value { elements } else { &[] }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(host: &str, port: u16) -> Address {
        Address::Tcp(host.to_owned(), port)
    }

    fn node(host: Value, port: i64) -> Value {
        Value::Array(vec![host, port.into(), "id".into()])
    }

    fn range(from: i64, to: i64, nodes: impl IntoIterator<Item = Value>) -> Value {
        Value::Array([from.into(), to.into()].into_iter().chain(nodes).collect())
    }

    #[test]
    fn maps_shards_to_slot_owners() {
        let parse = |answer| SlotMap::parse(&answer, &tcp("asked", 9));
        let all = vec![range(8_192, 16_383, [node("b".into(), 2)]), range(0, 8_191, [node(Value::Null, 1)])];
        let found = parse(Value::Array(all)).unwrap().owners;
        assert_eq!(found.iter().filter(|at| **at == tcp("asked", 1)).count(), SHARDS / 2);
        assert_eq!(found.last(), Some(&tcp("b", 2)));
        let half = Value::Array(vec![range(0, 8_191, [node("a".into(), 1)])]);
        assert!(parse(half).unwrap_err().to_string().contains("no node serves slot"));
        assert!(parse(Value::Null).is_err());
    }

    #[test]
    fn keeps_the_owners_first_and_few_nodes_in_all() {
        let crowded = range(0, 0, (1..100).map(|port| node("other".into(), port)));
        let all = Value::Array(vec![crowded, range(1, 16_383, [node("owner".into(), 1)])]);
        let nodes = SlotMap::parse(&all, &tcp("asked", 9)).unwrap().nodes;
        let first: Vec<_> = nodes.iter().take(3).map(|node| (node.address.clone(), node.is_master)).collect();
        assert_eq!(first, [(tcp("owner", 1), true), (tcp("other", 1), true), (tcp("other", 2), false)]);
        assert_eq!(nodes.len(), NODES_MAX);
    }
}
