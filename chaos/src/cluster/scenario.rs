//! A scenario: a topology, load, a timeline of faults and expectations. `chaos/scenarios/README.md`
//! describes the file format.

mod fault;
mod model;
mod read;

pub use fault::{
    Clocks, Drill, Fault, LinkSpeed, Links, Maintenance, MemberChange, PartitionKind, RestartWith, Role,
    STARVED, Selector, Stop,
};
pub use model::{Event, Expect, Persistence, RTT, RedisSetup, Scenario, Topology};
pub use read::parse;

use anyhow::{Context as _, bail};
use std::path::Path;

macro_rules! built_in {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_str!(concat!("../../scenarios/", $name, ".yaml")))),*]
    };
}

/// The name and YAML text of each built-in scenario.
pub const BUILT_IN: &[(&str, &str)] = built_in![
    "minority-cut-off",
    "majority-lost",
    "one-way-partition",
    "flapping-link",
    "leader-isolated",
    "leader-paused",
    "every-redis-lost-once",
    "redis-rollback",
    "stale-failover",
    "slow-redis",
    "clock-step",
    "rolling-restart",
    "daemons-killed",
    "policy-lowered-in-partition",
    "modes-in-partition",
    "served-in-partition",
    "disk-full",
    "disk-read-only-or-restored",
    "demotion-interrupted",
    "addition-abandoned",
    "removal-abandoned",
    "region-joins-and-leaves",
    "slow-leader",
    "planned-failover",
    "redis-maintenance",
    "two-regions",
    "two-regions-and-a-witness",
];

/// Loads a built-in scenario by name, or else a file. The error lists every problem with its position.
pub fn load(name_or_file: &str) -> anyhow::Result<Scenario> {
    if let Some((name, text)) = BUILT_IN.iter().find(|(name, _)| *name == name_or_file) {
        return Ok(parse(Path::new(&format!("{name}.yaml")), text)?);
    }
    let file = Path::new(name_or_file);
    if !file.exists() {
        let names: Vec<&str> = BUILT_IN.iter().map(|(name, _)| *name).collect();
        bail!(
            "--scenario {name_or_file}: no such file, and no scenario of that name; there are {}",
            names.join(", ")
        );
    }
    let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    Ok(parse(file, &text)?)
}

#[cfg(test)]
mod tests;
