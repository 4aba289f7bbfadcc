//! Parses a scenario's `topology`.

use super::values::{bandwidth, choice, rtt};
use crate::cluster::scenario::model::{Persistence, REDIS_TIMEOUT, RedisSetup, Topology};
use quorate_config::decode::{self, Mapping};
use quorate_config::error::{did_you_mean, excerpt};
use quorate_config::yaml::{Value, YamlNode};
use quorate_config::{Diagnostics, REGIONS_MAX, ValueError};
use quorate_quota::policy::RegionName;
use std::collections::BTreeSet;
use std::time::Duration;

const TOPOLOGY: &[&str] = &[
    "regions",
    "later",
    "rtt",
    "jitter",
    "bandwidth",
    "redis",
    "witnesses",
    "sentinel",
    "cluster",
    "replicas",
];
const REDIS: &[&str] = &["persistence", "replica", "timeout", "rtt"];

pub(super) fn read(node: &YamlNode, errors: &mut Diagnostics) -> Option<Topology> {
    TopologyReader { errors }.topology(node)
}

struct TopologyReader<'r> {
    errors: &'r mut Diagnostics,
}

impl TopologyReader<'_> {
    fn topology(&mut self, node: &YamlNode) -> Option<Topology> {
        let fields = Mapping::of(node, "topology", TOPOLOGY, self.errors)?;
        let regions = fields.require("regions", "list the regions' names", self.errors);
        let founders = regions.and_then(|node| self.regions(node, "topology.regions", 1));
        let later =
            fields.get("later").map_or(Some(Vec::new()), |node| self.regions(node, "topology.later", 0));
        let jitter = fields.read_or("jitter", Duration::ZERO, self.errors, rtt);
        let bandwidth = match fields.get("bandwidth") {
            None => Some(None),
            Some(_) => fields.read("bandwidth", self.errors, bandwidth).map(Some),
        };
        let redis = self.redis(&fields);
        let (mut regions, later) = (founders?, later?);
        let founders = regions.len();
        let [witnesses, sentinel, cluster, replicas] =
            ["witnesses", "sentinel", "cluster", "replicas"].map(|key| self.some_of(&fields, key, &regions));
        let (witnesses, sentinel, cluster, replicas) = (witnesses?, sentinel?, cluster?, replicas?);
        if witnesses.len() == founders {
            self.errors.push(fields.position(), "every region is a witness", "leave one to serve callers");
        }
        for (key, listed) in [("sentinel", &sentinel), ("cluster", &cluster), ("replicas", &replicas)] {
            if let Some(both) = listed.iter().find(|region| witnesses.contains(region)) {
                let what = format!("`{}` is a witness, which has no Redis", regions[*both]);
                self.errors.push(fields.position(), what, format!("take it out of `{key}`"));
            }
        }
        if let Some(both) = cluster.iter().find(|region| sentinel.contains(region)) {
            let what = format!("`{}` has both Sentinel and a Redis Cluster", regions[*both]);
            self.errors.push(fields.position(), what, "list it in one of them");
        }
        if let Some(twice) = later.iter().find(|r| regions.contains(r)) {
            self.errors.push(
                fields.position(),
                format!("`{twice}` founds the cluster and joins later"),
                "list it once",
            );
        }
        regions.extend(later);
        let rtt = match fields.get("rtt") {
            None => Some(vec![vec![Duration::ZERO; regions.len()]; regions.len()]),
            Some(node) => self.rtts(node, &regions),
        };
        Some(Topology {
            founders,
            rtt: rtt?,
            jitter: jitter?,
            bandwidth: bandwidth?,
            redis: redis?,
            regions,
            witnesses,
            sentinel,
            cluster,
            replicas,
        })
    }

    /// Reads a list of founders, as their sorted indices.
    fn some_of(&mut self, fields: &Mapping<'_>, key: &str, founders: &[RegionName]) -> Option<Vec<usize>> {
        let Some(list) = fields.get(key) else { return Some(Vec::new()) };
        let (name, names) = (fields.name(key), Vec::from_iter(founders.iter().map(|region| &**region)));
        let number = |text: &str| {
            names.iter().position(|name| *name == text).ok_or_else(|| {
                let problem = format!("is {}, which is none of `regions`", excerpt(text));
                ValueError::new(problem, did_you_mean(text, &names))
            })
        };
        let items = decode::items(list, &name, self.errors)?;
        let numbers = Vec::from_iter(items.iter().map(|item| decode::read(item, &name, self.errors, number)));
        Some(numbers.into_iter().collect::<Option<BTreeSet<_>>>()?.into_iter().collect())
    }

    /// Reads region names and sorts them, so that their indices match the cluster's region ids.
    fn regions(&mut self, node: &YamlNode, name: &str, min: usize) -> Option<Vec<RegionName>> {
        let items = decode::items(node, name, self.errors)?;
        let names: Vec<Option<RegionName>> = items
            .iter()
            .map(|item| decode::read(item, name, self.errors, |t| decode::name(t).map(RegionName::from)))
            .collect();
        let mut names = names.into_iter().collect::<Option<Vec<_>>>()?;
        names.sort();
        names.dedup();
        if names.len() < min || names.len() > REGIONS_MAX || names.len() < items.len() {
            let what = format!("`{name}` has {} different regions", names.len());
            self.errors.push(&node.position, what, format!("name {min} to {REGIONS_MAX}, each once"));
            return None;
        }
        Some(names)
    }

    /// Reads one round-trip time for all pairs, or one per pair: `us-east/eu-west: 80ms`.
    fn rtts(&mut self, node: &YamlNode, regions: &[RegionName]) -> Option<Vec<Vec<Duration>>> {
        let n = regions.len();
        let Value::Map(entries) = &node.value else {
            let all = decode::read(node, "topology.rtt", self.errors, rtt)?;
            return Some(
                (0..n).map(|i| (0..n).map(|j| if i == j { Duration::ZERO } else { all }).collect()).collect(),
            );
        };
        let mut matrix = vec![vec![None; n]; n];
        let mut valid = true;
        for (key, node) in entries {
            let pair = key.name.split_once('/');
            let number = |name: &str| regions.iter().position(|r| &**r == name.trim());
            let pair = pair.and_then(|(a, b)| Some((number(a)?, number(b)?))).filter(|(a, b)| a != b);
            let time = decode::read(node, &format!("topology.rtt.{}", key.name), self.errors, rtt);
            let Some((a, b)) = pair else {
                let what = format!("{} is no pair of regions", excerpt(&key.name));
                self.errors.push(&key.position, what, "write `region/region: 80ms`");
                valid = false;
                continue;
            };
            for (a, b) in [(a, b), (b, a)] {
                if let Some(cell) = matrix.get_mut(a).and_then(|row| row.get_mut(b)) {
                    *cell = time;
                }
            }
        }
        for (a, row) in matrix.iter_mut().enumerate() {
            for (b, cell) in row.iter_mut().enumerate() {
                if a == b {
                    *cell = Some(Duration::ZERO);
                } else if cell.is_none() && valid && a < b {
                    let pair = [a, b].map(|i| regions.get(i).map(|r| &**r).unwrap_or_default()).join("/");
                    self.errors.push(
                        &node.position,
                        format!("`topology.rtt` lacks `{pair}`"),
                        "give every pair, or one time for all",
                    );
                }
            }
        }
        matrix.into_iter().map(|row| row.into_iter().collect()).collect()
    }

    fn redis(&mut self, fields: &Mapping<'_>) -> Option<RedisSetup> {
        let empty = YamlNode { position: fields.position().clone(), value: Value::Null };
        let fields =
            Mapping::of(fields.get("redis").unwrap_or(&empty), "topology.redis", REDIS, self.errors)?;
        let persistence = fields.read_or("persistence", Persistence::None, self.errors, |t| {
            choice(t, &[("none", Persistence::None), ("rdb", Persistence::Rdb), ("aof", Persistence::Aof)])
        });
        let replica = fields.read_or("replica", false, self.errors, decode::boolean);
        let timeout = fields.read_or("timeout", REDIS_TIMEOUT, self.errors, |t| {
            decode::duration(t, Duration::from_millis(1), Duration::from_secs(5))
        });
        let rtt = fields.read_or("rtt", Duration::ZERO, self.errors, rtt);
        Some(RedisSetup { persistence: persistence?, replica: replica?, timeout: timeout?, rtt: rtt? })
    }
}
