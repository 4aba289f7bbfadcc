//! Reads the region file's `cluster`: its name, regions and witnesses (members that only vote).

use crate::decode::{self, Mapping, ValueError};
use crate::error::{Diagnostics, excerpt};
use crate::settings::{CLUSTER_DEFAULT, Cluster, Peer, REGIONS_MAX, Role};
use crate::url::{PeerUrl, is_loopback_host};
use crate::yaml::YamlNode;
use quorate_quota::policy::RegionName;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

const CLUSTER: &[&str] = &["name", "regions", "witnesses", "rtt_max"];
const RTT_MAX_DEFAULT: Duration = Duration::from_millis(250);

/// The cluster to assume if the region file has no `cluster`: only this `region`, which listens at `peer`.
pub(super) fn single_region(region: RegionName, peer: SocketAddr, role: Role) -> Cluster {
    let url = PeerUrl { tls: false, host: peer.ip().to_string().into(), port: peer.port() };
    Cluster {
        name: CLUSTER_DEFAULT.into(),
        regions: if role == Role::Replica { Vec::new() } else { vec![Peer { name: region, url }] },
        witnesses: Vec::new(),
        rtt_max: RTT_MAX_DEFAULT,
        may_found: true,
    }
}

/// Refuses a region file that seems to lack `cluster` by mistake. Its region would run alone, and admit the
/// whole of every limit.
pub(super) fn check_absent(top: &Mapping<'_>, role: Option<Role>, errors: &mut Diagnostics) {
    if role == Some(Role::Standby) {
        top.require(
            "cluster",
            "add `cluster.regions` with the URL at which a standby reaches its member",
            errors,
        );
    } else if role == Some(Role::Member) && top.get("peer_tls").is_some() {
        top.require(
            "cluster",
            "add `cluster.regions`; or remove `peer_tls`, which one region does not need",
            errors,
        );
    } else if role == Some(Role::Member) && !top.is_misspelt("cluster") {
        top.require("policies", "name a policy file; or add `cluster` to join other regions", errors);
    }
}

pub(super) fn read(
    node: &YamlNode,
    tls: bool,
    is_replica: bool,
    errors: &mut Diagnostics,
) -> Option<Cluster> {
    let fields = Mapping::of(node, "cluster", CLUSTER, errors)?;
    let name =
        fields.read_or("name", CLUSTER_DEFAULT.into(), errors, |text| decode::name(text).map(Arc::from));
    let (min, max) = (Duration::from_millis(1), Duration::from_secs(2));
    let rtt_max = fields.read_or("rtt_max", RTT_MAX_DEFAULT, errors, |text| decode::duration(text, min, max));
    let (regions, witnesses) = if is_replica {
        (Vec::new(), Vec::new())
    } else {
        let hint = "list every region and its peer URL, the same in every region";
        let regions = fields.require("regions", hint, errors).and_then(|node| peers(node, tls, errors));
        let witnesses = witnesses(&fields, regions.as_deref(), errors);
        (regions?, witnesses?)
    };
    let may_found = fields.get("name").is_some() || regions.len() <= 1;
    Some(Cluster { name: name?, regions, witnesses, rtt_max: rtt_max?, may_found })
}

fn witnesses(
    fields: &Mapping<'_>,
    regions: Option<&[Peer]>,
    errors: &mut Diagnostics,
) -> Option<Vec<RegionName>> {
    let Some(node) = fields.get("witnesses") else { return Some(Vec::new()) };
    let items = decode::items(node, "cluster.witnesses", errors)?;
    let known = |name: &str| regions.is_none_or(|all| all.iter().any(|peer| &*peer.name == name));
    let read = |item: &YamlNode| {
        decode::read(item, "cluster.witnesses", errors, |text| {
            let name: RegionName = decode::name(text)?.into();
            if known(&name) {
                return Ok(name);
            }
            let problem = format!("names {}, which is not among `cluster.regions`", excerpt(text));
            Err(ValueError::new(problem, "give it a peer URL there, too"))
        })
    };
    let names: Option<BTreeSet<RegionName>> = items.iter().map(read).collect();
    let names: Vec<RegionName> = names?.into_iter().collect();
    if regions.is_some_and(|all| names.len() >= all.len()) {
        let problem = "`cluster.witnesses` leaves no region that serves callers";
        errors.push(&node.position, problem, "take one out");
        return None;
    }
    Some(names)
}

fn peers(node: &YamlNode, tls: bool, errors: &mut Diagnostics) -> Option<Vec<Peer>> {
    let entries = decode::entries(node, "cluster.regions", errors)?;
    if entries.is_empty() || entries.len() > REGIONS_MAX {
        let problem = format!("`cluster.regions` has {} regions", entries.len());
        errors.push(&node.position, problem, format!("name 1 to {REGIONS_MAX}"));
        return None;
    }
    let mut peers: Vec<Peer> = Vec::with_capacity(entries.len());
    let mut all = true;
    for (key, url) in entries {
        let path = format!("cluster.regions.{}", key.name);
        let name = decode::name(&key.name);
        if let Err(invalid) = &name {
            let problem = format!("{} is no region's name", excerpt(&key.name));
            errors.push(&key.position, problem, invalid.hint());
        }
        let url = decode::read(url, &path, errors, |text| {
            let url = peer_url(text, tls)?;
            match peers.iter().find(|peer| peer.url == url) {
                None => Ok(url),
                Some(other) => {
                    let problem = format!("is {}, the URL of `{}`", excerpt(text), other.name);
                    Err(ValueError::new(problem, "give each region its own"))
                }
            }
        });
        match (name, url) {
            (Ok(name), Some(url)) => peers.push(Peer { name: name.into(), url }),
            _ => all = false,
        }
    }
    peers.sort_by(|a, b| a.name.cmp(&b.name));
    all.then_some(peers)
}

/// Validates an operator's region name and peer URL by the rules of `cluster.regions`. `tls` is true if
/// regions use mutual TLS.
///
/// # Errors
/// The name or the URL is invalid. The message includes a hint.
pub fn peer(name: &str, url: &str, tls: bool) -> Result<Peer, String> {
    let invalid =
        |problem: &str, invalid: &ValueError| format!("{problem} {}; {}", invalid.problem(), invalid.hint());
    let name = decode::name(name).map_err(|error| invalid("the region's name", &error))?.into();
    let url = peer_url(url, tls).map_err(|error| invalid("its URL", &error))?;
    Ok(Peer { name, url })
}

fn peer_url(text: &str, tls: bool) -> Result<PeerUrl, ValueError> {
    let url = PeerUrl::from_str(text)?;
    match (tls, url.tls) {
        (true, true) => Ok(url),
        (true, false) => Err(ValueError::new(
            format!("is {}, without TLS", excerpt(text)),
            "write `https://`: there is `peer_tls`",
        )),
        (false, true) => Err(ValueError::new(
            format!("is {}, and there is no `peer_tls`", excerpt(text)),
            "add `peer_tls` (cert, key, ca)",
        )),
        (false, false) if is_loopback_host(&url.host) => Ok(url),
        (false, false) => Err(ValueError::new(
            format!("is {}, which is not on loopback, and there is no `peer_tls`", excerpt(text)),
            "add `peer_tls` (cert, key, ca) and write `https://`",
        )),
    }
}
