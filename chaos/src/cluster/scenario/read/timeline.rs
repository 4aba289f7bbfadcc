//! Parses a scenario's `timeline`.

use super::values::{ScenarioContext, bandwidth, choice, read_policies, rtt, time};
use crate::cluster::scenario::fault::{
    Clocks, Drill, Fault, LinkSpeed, Links, Maintenance, MemberChange, PartitionKind, RestartWith, Role,
    STARVED, Selector,
};
use crate::cluster::scenario::model::{Event, Persistence, Topology};
use quorate_config::decode::{self, Mapping};
use quorate_config::error::{did_you_mean, excerpt, one_of};
use quorate_config::yaml::{Value, YamlNode};
use quorate_config::{Diagnostics, ValueError};
use std::path::Path;
use std::time::Duration;

/// Each kind of fault, and whether its event takes a `for`.
const KINDS: &[(&str, ForKey)] = &[
    ("cut", ForKey::Optional),
    ("flap", ForKey::Required),
    ("slow", ForKey::Optional),
    ("redis_cut", ForKey::Optional),
    ("redis_slow", ForKey::Optional),
    ("kill", ForKey::Optional),
    ("pause", ForKey::Optional),
    ("starve", ForKey::Required),
    ("redis_pause", ForKey::Optional),
    ("restart", ForKey::Forbidden),
    ("flush", ForKey::Forbidden),
    ("redis_kill", ForKey::Optional),
    ("redis_save", ForKey::Forbidden),
    ("redis_detach", ForKey::Forbidden),
    ("redis_failover", ForKey::Forbidden),
    ("redis_restart", ForKey::Required),
    ("redis_switchover", ForKey::Forbidden),
    ("lagging_failover", ForKey::Forbidden),
    ("sentinel_failover", ForKey::Forbidden),
    ("cluster_failover", ForKey::Forbidden),
    ("reshard", ForKey::Forbidden),
    ("clock_step", ForKey::Optional),
    ("disk_full", ForKey::Optional),
    ("read_only_disk", ForKey::Forbidden),
    ("old_data_dir", ForKey::Forbidden),
    ("interrupted_demotion", ForKey::Forbidden),
    ("abandoned_addition", ForKey::Forbidden),
    ("abandoned_removal", ForKey::Forbidden),
    ("apply", ForKey::Forbidden),
    ("region_add", ForKey::Forbidden),
    ("region_remove", ForKey::Forbidden),
];
const ROLES: &[(&str, Role)] =
    &[("leader", Role::Leader), ("follower", Role::Follower), ("all", Role::All), ("others", Role::Others)];
const HOW: &[(&str, PartitionKind)] =
    &[("blackhole", PartitionKind::Blackhole), ("reset", PartitionKind::Reset)];
const STEP_MAX: Duration = Duration::from_secs(366 * 86_400);
/// The default of `down` and `up`.
const FLAP: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum ForKey {
    Optional,
    Required,
    Forbidden,
}

pub(super) fn read(
    file: &Path,
    list: &YamlNode,
    context: ScenarioContext<'_>,
    errors: &mut Diagnostics,
) -> Option<Vec<Event>> {
    TimelineReader { file, errors }.timeline(list, context)
}

/// The problem and its hint, if a fault of Redis may hit a region whose Redis cannot have it.
fn unfit_redis(fault: &Fault, topology: &Topology) -> Option<(&'static str, &'static str)> {
    let Selector(roles) = fault.of_redis()?;
    let is_among = |role: &Role, regions: &[usize]| matches!(role, Role::Region(at) if regions.contains(at));
    let all_are = |regions: &[usize]| roles.iter().all(|role| is_among(role, regions));
    let some_may_be = |regions: &[usize]| {
        roles
            .iter()
            .any(|role| is_among(role, regions) || !matches!(role, Role::Region(_)) && !regions.is_empty())
    };
    let needs_proxy = matches!(
        fault,
        Fault::RedisCut(..)
            | Fault::RedisSlow(..)
            | Fault::RedisDetach(_)
            | Fault::RedisFailover(_)
            | Fault::Maintenance(_, Maintenance::Switchover | Maintenance::LaggingFailover)
    );
    let elsewhere = "name regions without it, or use `redis_pause` or `redis_kill`";
    match fault {
        _ if roles.iter().any(|role| is_among(role, &topology.witnesses)) => {
            Some(("a witness has no Redis", "name another region"))
        }
        Fault::Maintenance(_, Maintenance::SentinelFailover) if !all_are(&topology.sentinel) => {
            Some(("there may be no Sentinel", "name regions that are listed in `topology.sentinel`"))
        }
        Fault::Maintenance(_, Maintenance::ClusterFailover | Maintenance::Reshard)
            if !all_are(&topology.cluster) =>
        {
            Some(("there may be no Redis Cluster", "name regions that are listed in `topology.cluster`"))
        }
        _ if needs_proxy && some_may_be(&topology.sentinel) => {
            Some(("under Sentinel no proxy stands before Redis", elsewhere))
        }
        _ if needs_proxy && some_may_be(&topology.cluster) => {
            Some(("no proxy stands before a Redis Cluster", elsewhere))
        }
        _ => None,
    }
}

struct TimelineReader<'r> {
    file: &'r Path,
    errors: &'r mut Diagnostics,
}

impl TimelineReader<'_> {
    fn timeline(&mut self, list: &YamlNode, context: ScenarioContext<'_>) -> Option<Vec<Event>> {
        let items = decode::items(list, "timeline", self.errors)?;
        let events: Vec<Option<Event>> = items.iter().map(|item| self.event(item, context)).collect();
        let events = events.into_iter().collect::<Option<Vec<_>>>()?;
        for (event, item) in events.iter().zip(items) {
            self.check_prerequisites(event, &events, item, context);
        }
        Some(events)
    }

    fn event(&mut self, node: &YamlNode, context: ScenarioContext<'_>) -> Option<Event> {
        let kinds = KINDS.iter().map(|(kind, _)| *kind);
        let keys: Vec<&str> = ["at", "for"].into_iter().chain(kinds).collect();
        let fields = Mapping::of(node, "timeline", &keys, self.errors)?;
        let at = fields.require("at", "say when, such as `at: 10s`", self.errors);
        let at = at.and_then(|_| fields.read("at", self.errors, |t| time(t, Duration::ZERO)));
        let lasts = match fields.get("for") {
            None => Some(None),
            Some(_) => fields.read("for", self.errors, |t| time(t, Duration::from_millis(1))).map(Some),
        };
        let found: Vec<&(&str, ForKey)> =
            KINDS.iter().filter(|(kind, _)| fields.get(kind).is_some()).collect();
        let [(kind, rule)] = found.as_slice() else {
            if !keys.iter().any(|k| fields.is_misspelt(k)) {
                let kinds: Vec<&str> = keys.get(2..).unwrap_or_default().to_vec();
                let what = format!("an event has one kind of fault, and this has {}", found.len());
                self.errors.push(fields.position(), what, format!("write one of {}", one_of(&kinds)));
            }
            return None;
        };
        let fault = self.fault(kind, fields.get(kind)?, context);
        let (at, lasts) = (at?, lasts?);
        match (rule, lasts) {
            (ForKey::Required, None) => self.errors.push(
                fields.position(),
                format!("`{kind}` has no end"),
                "add `for`, such as `for: 10s`",
            ),
            (ForKey::Forbidden, Some(_)) => {
                let position = fields.key_position("for").unwrap_or(fields.position());
                self.errors.push(position, format!("`{kind}` is over by itself"), "remove `for`");
            }
            _ => {}
        }
        if at + lasts.unwrap_or_default() > context.length {
            self.errors.push(fields.position(), "this ends after the scenario does", "make `length` longer");
        }
        Some(Event { at, lasts, fault: fault? })
    }

    /// Checks that the topology and earlier events provide what this event needs.
    fn check_prerequisites(
        &mut self,
        event: &Event,
        all: &[Event],
        node: &YamlNode,
        context: ScenarioContext<'_>,
    ) {
        let redis = context.topology.redis;
        let before = |is: fn(&Fault) -> bool| all.iter().any(|e| e.at < event.at && is(&e.fault));
        let error = match &event.fault {
            Fault::RedisKill(_, RestartWith::Saved) if redis.persistence == Persistence::Aof => Some((
                "a Redis with an append-only file does not load a snapshot",
                "use `persistence: rdb` or `none`",
            )),
            Fault::RedisKill(_, RestartWith::Saved) if !before(|f| matches!(f, Fault::RedisSave(_))) => {
                Some(("no snapshot has been saved by then", "add a `redis_save` earlier in the timeline"))
            }
            Fault::RedisDetach(_)
            | Fault::RedisFailover(_)
            | Fault::Maintenance(_, Maintenance::Switchover | Maintenance::LaggingFailover)
                if !redis.replica =>
            {
                Some(("there is no replica", "add `replica: true` to `topology.redis`"))
            }
            _ => None,
        };
        if let Some((what, hint)) = unfit_redis(&event.fault, context.topology).or(error) {
            self.errors.push(&node.position, what, hint);
        }
    }

    fn fault(&mut self, kind: &str, node: &YamlNode, context: ScenarioContext<'_>) -> Option<Fault> {
        Some(match kind {
            "cut" => {
                let (links, fields) = self.links(node, kind, &["how"], context)?;
                let how = self.how(fields.as_ref())?;
                self.both_ways_if_reset(&links, how, node);
                Fault::Cut(links, how)
            }
            "flap" => {
                let (links, fields) = self.links(node, kind, &["how", "down", "up"], context)?;
                let how = self.how(fields.as_ref())?;
                self.both_ways_if_reset(&links, how, node);
                let [down, up] = ["down", "up"].map(|key| self.span(fields.as_ref(), key, FLAP));
                Fault::Flap { links, how, down: down?, up: up? }
            }
            "slow" => {
                let (links, fields) = self.links(node, kind, &["rtt", "jitter", "bandwidth"], context)?;
                Fault::Slow(links, self.slow(fields.as_ref(), node)?)
            }
            "redis_cut" => {
                let (who, fields) = self.selector_with_keys(node, kind, &["how"], context)?;
                Fault::RedisCut(who, self.how(fields.as_ref())?)
            }
            "redis_slow" => {
                let (who, fields) =
                    self.selector_with_keys(node, kind, &["rtt", "jitter", "bandwidth"], context)?;
                Fault::RedisSlow(who, self.slow(fields.as_ref(), node)?)
            }
            "restart" => {
                let (who, fields) = self.selector_with_keys(node, kind, &["pause"], context)?;
                let pause = match &fields {
                    Some(f) => {
                        f.read_or("pause", Duration::ZERO, self.errors, |t| time(t, Duration::ZERO))?
                    }
                    None => Duration::ZERO,
                };
                Fault::Restart { who, pause }
            }
            "redis_kill" => {
                let (who, fields) = self.selector_with_keys(node, kind, &["back"], context)?;
                let backs = [
                    ("empty", RestartWith::Empty),
                    ("kept", RestartWith::Kept),
                    ("saved", RestartWith::Saved),
                ];
                let back = match &fields {
                    Some(f) => f.read_or("back", RestartWith::Kept, self.errors, |t| choice(t, &backs))?,
                    None => RestartWith::Kept,
                };
                Fault::RedisKill(who, back)
            }
            "starve" => {
                let (who, fields) = self.selector_with_keys(node, kind, &["stopped", "running"], context)?;
                let [stopped, running] = [("stopped", STARVED.0), ("running", STARVED.1)]
                    .map(|(key, default)| self.span(fields.as_ref(), key, default));
                Fault::Starve { who, stopped: stopped?, running: running? }
            }
            "clock_step" => self.clock_step(node, context)?,
            "apply" => self.apply(node, context)?,
            _ => {
                let who = self.who(node, kind, context)?;
                match kind {
                    "kill" => Fault::Kill(who),
                    "pause" => Fault::Pause(who),
                    "redis_pause" => Fault::RedisPause(who),
                    "flush" => Fault::Flush(who),
                    "redis_save" => Fault::RedisSave(who),
                    "redis_detach" => Fault::RedisDetach(who),
                    "redis_failover" => Fault::RedisFailover(who),
                    "redis_restart" => Fault::RedisRestart(who),
                    "redis_switchover" => Fault::Maintenance(who, Maintenance::Switchover),
                    "lagging_failover" => Fault::Maintenance(who, Maintenance::LaggingFailover),
                    "sentinel_failover" => Fault::Maintenance(who, Maintenance::SentinelFailover),
                    "cluster_failover" => Fault::Maintenance(who, Maintenance::ClusterFailover),
                    "reshard" => Fault::Maintenance(who, Maintenance::Reshard),
                    "disk_full" => Fault::DiskFull(who),
                    "read_only_disk" => Fault::Drill(who, Drill::ReadOnlyDisk),
                    "old_data_dir" => Fault::Drill(who, Drill::OldDataDir),
                    "interrupted_demotion" => Fault::Drill(who, Drill::InterruptedDemotion),
                    "abandoned_addition" => Fault::Abandoned(who, MemberChange::Add),
                    "abandoned_removal" => Fault::Abandoned(who, MemberChange::Remove),
                    "region_add" => Fault::RegionAdd(who),
                    _ => Fault::RegionRemove(who),
                }
            }
        })
    }

    fn clock_step(&mut self, node: &YamlNode, context: ScenarioContext<'_>) -> Option<Fault> {
        let fields = Mapping::of(node, "clock_step", &["who", "by", "of"], self.errors)?;
        let who = fields.require("who", "name the regions", self.errors);
        let who = who.and_then(|node| self.who(node, "clock_step.who", context));
        fields.require("by", "say how far, such as `by: 120m` or `by: -5s`", self.errors)?;
        let by_ms = fields.read("by", self.errors, |text| {
            let (sign, text) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
            let far = decode::duration(text, Duration::from_millis(1), STEP_MAX)?;
            Ok(sign * i64::try_from(far.as_millis()).unwrap_or(i64::MAX))
        });
        let clocks = [("daemon", Clocks::Daemon), ("redis", Clocks::Redis), ("both", Clocks::Both)];
        let of = fields.read_or("of", Clocks::Both, self.errors, |t| choice(t, &clocks));
        Some(Fault::ClockStep { who: who?, by_ms: by_ms?, of: of? })
    }

    fn apply(&mut self, node: &YamlNode, context: ScenarioContext<'_>) -> Option<Fault> {
        let fields = Mapping::of(node, "apply", &["through", "policies"], self.errors)?;
        let through = match fields.get("through") {
            None => Some(Selector(vec![Role::Leader])),
            Some(node) => self.who(node, "apply.through", context),
        };
        let list = fields.require("policies", "add the policies, all of them", self.errors)?;
        let founders = &context.topology.serving_regions();
        let policies = read_policies(self.file, self.errors, list, founders);
        Some(Fault::Apply { through: through?, policies: policies? })
    }

    /// Reads a selector (its links to all other regions), or a mapping with `from`, `to`, `both_ways` and
    /// `extra_keys`.
    fn links<'n>(
        &mut self,
        node: &'n YamlNode,
        name: &'n str,
        extra_keys: &[&'n str],
        context: ScenarioContext<'_>,
    ) -> Option<(Links, Option<Mapping<'n>>)> {
        let others = || Selector(vec![Role::Others]);
        if !matches!(node.value, Value::Map(_)) {
            let from = self.who(node, name, context)?;
            return Some((Links { from, to: others(), both_ways: true }, None));
        }
        let keys: Vec<&'n str> =
            ["from", "to", "both_ways"].into_iter().chain(extra_keys.iter().copied()).collect();
        let fields = Mapping::of(node, name, &keys, self.errors)?;
        let from = fields.require("from", "name the regions on this side", self.errors);
        let from = from.and_then(|node| self.who(node, &fields.name("from"), context));
        let to = match fields.get("to") {
            None => Some(others()),
            Some(node) => self.who(node, &fields.name("to"), context),
        };
        let both_ways = fields.read_or("both_ways", true, self.errors, decode::boolean);
        Some((Links { from: from?, to: to?, both_ways: both_ways? }, Some(fields)))
    }

    /// Reads a selector, or a mapping with `who` and `extra_keys`.
    fn selector_with_keys<'n>(
        &mut self,
        node: &'n YamlNode,
        name: &'n str,
        extra_keys: &[&'n str],
        context: ScenarioContext<'_>,
    ) -> Option<(Selector, Option<Mapping<'n>>)> {
        if !matches!(node.value, Value::Map(_)) {
            return Some((self.who(node, name, context)?, None));
        }
        let keys: Vec<&'n str> = ["who"].into_iter().chain(extra_keys.iter().copied()).collect();
        let fields = Mapping::of(node, name, &keys, self.errors)?;
        let who = fields.require("who", "name the regions", self.errors)?;
        let who = self.who(who, &fields.name("who"), context)?;
        Some((who, Some(fields)))
    }

    fn who(&mut self, node: &YamlNode, name: &str, context: ScenarioContext<'_>) -> Option<Selector> {
        let role = |text: &str| {
            if let Some((_, role)) = ROLES.iter().find(|(role, _)| *role == text) {
                return Ok(*role);
            }
            let regions = &context.topology.regions;
            let number = regions.iter().position(|region| &**region == text);
            number.map(Role::Region).ok_or_else(|| {
                let names: Vec<&str> =
                    regions.iter().map(|r| &**r).chain(ROLES.iter().map(|(r, _)| *r)).collect();
                ValueError::new(
                    format!("is {}, which is neither a region nor a role", excerpt(text)),
                    did_you_mean(text, &names),
                )
            })
        };
        let Value::List(items) = &node.value else {
            return decode::read(node, name, self.errors, role).map(|role| Selector(vec![role]));
        };
        if items.is_empty() {
            self.errors.push(
                &node.position,
                format!("`{name}` names nobody"),
                "name a region, `leader`, `follower`, `all` or `others`",
            );
            return None;
        }
        let roles: Vec<Option<Role>> =
            items.iter().map(|item| decode::read(item, name, self.errors, role)).collect();
        roles.into_iter().collect::<Option<Vec<_>>>().map(Selector)
    }

    fn how(&mut self, fields: Option<&Mapping<'_>>) -> Option<PartitionKind> {
        fields.map_or(Some(PartitionKind::Blackhole), |f| {
            f.read_or("how", PartitionKind::Blackhole, self.errors, |t| choice(t, HOW))
        })
    }

    fn both_ways_if_reset(&mut self, links: &Links, how: PartitionKind, node: &YamlNode) {
        if how == PartitionKind::Reset && !links.both_ways {
            let what = "a connection cannot be reset one way";
            self.errors.push(&node.position, what, "use `how: blackhole`, or leave `both_ways` out");
        }
    }

    fn span(&mut self, fields: Option<&Mapping<'_>>, key: &str, default: Duration) -> Option<Duration> {
        fields.map_or(Some(default), |f| {
            f.read_or(key, default, self.errors, |t| time(t, Duration::from_millis(10)))
        })
    }

    fn slow(&mut self, fields: Option<&Mapping<'_>>, node: &YamlNode) -> Option<LinkSpeed> {
        let slow = match fields {
            None => LinkSpeed::default(),
            Some(f) => {
                let read = |key: &str, errors: &mut Diagnostics| match f.get(key) {
                    None => Some(None),
                    Some(_) => f.read(key, errors, rtt).map(Some),
                };
                let (time, jitter) = (read("rtt", self.errors), read("jitter", self.errors));
                let width = match f.get("bandwidth") {
                    None => Some(None),
                    Some(_) => f.read("bandwidth", self.errors, bandwidth).map(Some),
                };
                LinkSpeed { rtt: time?, jitter: jitter?, bandwidth: width? }
            }
        };
        if slow == LinkSpeed::default() {
            self.errors.push(&node.position, "nothing is slow here", "add `rtt`, `jitter` or `bandwidth`");
            return None;
        }
        Some(slow)
    }
}
