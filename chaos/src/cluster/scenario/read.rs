//! Parses a scenario. As for the daemon's own files, every error comes with its position and a hint.

mod customers;
mod newcomers;
mod timeline;
mod topology;
mod values;

use super::model::{Expect, Scenario, Topology};
use crate::cluster::application::Business;
use crate::cluster::pass_marks;
use crate::workload::{Load, Pace, Transport};
use customers::Customers;
use quorate_checks::application::{Offer, is_behind_quota};
use quorate_checks::invariants::{Measure, PassMarks};
use quorate_config::decode::{self, Mapping};
use quorate_config::error::{did_you_mean, excerpt};
use quorate_config::yaml::{self, Value, YamlNode};
use quorate_config::{Diagnostics, ValueError};
use quorate_quota::policy::Policy;
use std::path::Path;
use std::time::Duration;
use values::{ScenarioContext, choice, read_policies, time};

const TOP: &[&str] = &[
    "title",
    "about",
    "length",
    "topology",
    "policies",
    "customers",
    "load",
    "application",
    "timeline",
    "expect",
];
const LOAD: &[&str] = &["policy", "bucket", "rate", "callers", "newcomers", "cost", "from", "to", "over"];
const EXPECT: &[&str] = &["must", "not", "recovery", "errors", "max_oversold", "max_denied"];

const LENGTH_MIN: Duration = Duration::from_secs(1);
const RATE_MAX: u64 = 20_000;
const CALLERS_MAX: u64 = 1_000;
const NEWCOMERS_MAX: u64 = 200;
const COST_MAX: u64 = 1 << 31;
const TEXT_BYTES_MAX: usize = 2_000;

/// Parses and validates a scenario. `file` names the scenario and appears in errors.
pub fn parse(file: &Path, text: &str) -> Result<Scenario, Diagnostics> {
    let root = yaml::parse(file, text)?;
    let mut errors = Diagnostics::new(file);
    let scenario = Reader { file, errors: &mut errors }.scenario(&root);
    errors.into_result(scenario)
}

struct Reader<'r> {
    file: &'r Path,
    errors: &'r mut Diagnostics,
}

impl Reader<'_> {
    fn scenario(&mut self, root: &YamlNode) -> Option<Scenario> {
        let top = Mapping::of(root, "", TOP, self.errors)?;
        let text = |t: &str| decode::plain(t, TEXT_BYTES_MAX).map(str::to_owned);
        let title = top.require("title", "say in a few words what happens", self.errors);
        let title = title.and_then(|_| top.read("title", self.errors, text));
        let about = top.read_or("about", String::new(), self.errors, text);
        let length = top.require("length", "say how long it is run for, such as `length: 40s`", self.errors);
        let length = length.and_then(|_| top.read("length", self.errors, |t| time(t, LENGTH_MIN)));
        let topology = top.require("topology", "add `topology` with its `regions`", self.errors);
        let topology = topology.and_then(|node| topology::read(node, self.errors));
        let (topology, length) = (topology?, length?);
        let context = ScenarioContext { topology: &topology, length };
        let founders = &topology.serving_regions();
        let policies = top.require("policies", "add the policies, as in policies.yaml", self.errors);
        let policies = policies.and_then(|node| read_policies(self.file, self.errors, node, founders));
        let customers = match top.get("customers") {
            Some(node) => {
                policies.as_ref().and_then(|policies| Customers::read(self.file, node, policies, self.errors))
            }
            None => Some(Customers::default()),
        };
        let has_application = top.read_or("application", false, self.errors, decode::boolean);
        let loads = match top.get("load") {
            None if has_application != Some(false) => Some(Vec::new()),
            _ => top
                .require("load", "say what is asked of the cluster, or add `application: true`", self.errors)
                .and_then(|node| self.loads(node, context, policies.as_deref().zip(customers.as_ref()))),
        };
        let timeline = top
            .get("timeline")
            .map_or(Some(Vec::new()), |node| timeline::read(self.file, node, context, self.errors));
        let expect =
            top.get("expect").map_or(Some(Expect::default()), |node| self.expect(node, policies.as_deref()));
        let (loads, customers) = (loads?, customers?);
        let mut scenario = Scenario {
            name: self.file.file_stem().map(|s| s.to_string_lossy().into_owned()).unwrap_or_default(),
            title: title?,
            about: about?,
            length,
            policies: policies?,
            customers: customers.registered(&loads),
            loads,
            application: None,
            timeline: timeline?,
            expect: expect?,
            topology,
        };
        if let Some(node) = top.get("application").filter(|_| has_application == Some(true)) {
            let terms = customers.terms.into_values().collect();
            let added =
                Offer::new(&scenario.policies, &[]).and_then(|offer| scenario.add(Business { offer, terms }));
            if let Err(why) = added {
                self.errors.push(&node.position, why.to_string(), "change that, or leave `application` out");
            }
        }
        Some(scenario)
    }

    fn loads(
        &mut self,
        list: &YamlNode,
        context: ScenarioContext<'_>,
        offer: Option<(&[Policy], &Customers)>,
    ) -> Option<Vec<Load>> {
        let items = decode::items(list, "load", self.errors)?;
        if items.is_empty() {
            self.errors.push(
                &list.position,
                "`load` is empty",
                "a cluster that is asked nothing breaks no promise: add one",
            );
            return None;
        }
        // Read every load before failing, to report all errors.
        let loads = Vec::from_iter(items.iter().map(|item| self.load(item, context, offer)));
        Some(loads.into_iter().collect::<Option<Vec<_>>>()?.concat())
    }

    fn load(
        &mut self,
        node: &YamlNode,
        context: ScenarioContext<'_>,
        offer: Option<(&[Policy], &Customers)>,
    ) -> Option<Vec<Load>> {
        let fields = Mapping::of(node, "load", LOAD, self.errors)?;
        let named = fields.require("policy", "name the policy that is asked for", self.errors);
        let pace = self.pace(&fields, context.topology);
        let cost = fields.read_or("cost", 1, self.errors, |t| decode::whole(t, COST_MAX));
        let from = fields.read_or("from", Duration::ZERO, self.errors, |t| time(t, Duration::ZERO));
        let to = fields.read_or("to", context.length, self.errors, |t| time(t, Duration::ZERO));
        let over = fields.read_or("over", Transport::Http, self.errors, |t| {
            choice(t, &[("http", Transport::Http), ("grpc", Transport::Grpc), ("both", Transport::Both)])
        });
        let (policies, customers) = offer?;
        let policy = decode::read(named?, "load.policy", self.errors, |name| {
            policies.iter().find(|p| &*p.name == name).ok_or_else(|| {
                let names: Vec<&str> = policies.iter().map(|p| &*p.name).collect();
                ValueError::new(
                    format!("is {}, which is no policy here", excerpt(name)),
                    did_you_mean(name, &names),
                )
            })
        })?;
        let bucket = self.bucket(&fields, policy);
        if policy.permits().is_some() {
            let problem =
                format!("`{}` limits permits, and a load only sends checks, which take none", policy.name);
            self.errors.push(
                &named?.position,
                problem,
                "load a rate or a quota, add `application: true`, or use `quorate-chaos rehearse`",
            );
        }
        if is_behind_quota(policies, policy) {
            let problem = format!("`{}` pays only once a quota is used up", policy.name);
            self.errors.push(&named?.position, problem, "load the quota whose `then` names it");
        }
        let load = Load {
            customers: Vec::new(),
            spent: Vec::new(),
            policy: policy.name.to_string(),
            domain: policy.domain.to_string(),
            bucket: bucket?,
            pace: pace?,
            cost: u32::try_from(cost?).unwrap_or(u32::MAX),
            from: from?,
            to: to?.min(context.length),
            transport: over?,
        };
        let loads = match fields.get("newcomers") {
            Some(node) => newcomers::spread(&load, policy, &node.position, self.errors)?,
            None => vec![load],
        };
        customers.check_credit(loads.first()?, policies, &node.position, self.errors);
        Some(loads.into_iter().map(|load| customers.known_to(load)).collect())
    }

    /// A value for each of the policy's keys, in the policy's order.
    fn bucket(&mut self, fields: &Mapping<'_>, policy: &Policy) -> Option<Vec<(String, String)>> {
        let keys: Vec<&str> = policy.matches.iter().map(|m| &*m.key).collect();
        let hint = format!(
            "give a value to each key of `{}`, such as `bucket: {{ {}: a }}`",
            policy.name,
            keys.join(": a, ")
        );
        let node = fields.require("bucket", &hint, self.errors)?;
        let given = Mapping::of(node, "load.bucket", &keys, self.errors)?;
        let values: Vec<Option<(String, String)>> = keys
            .iter()
            .map(|key| {
                given.require(key, &hint, self.errors)?;
                let value =
                    given.read(key, self.errors, |t| decode::plain(t, TEXT_BYTES_MAX).map(str::to_owned))?;
                Some(((*key).to_owned(), value))
            })
            .collect();
        values.into_iter().collect()
    }

    fn pace(&mut self, fields: &Mapping<'_>, topology: &Topology) -> Option<Vec<Pace>> {
        let (key, max) = match (fields.get("rate"), fields.get("callers")) {
            (None, None) if fields.get("newcomers").is_some() => ("newcomers", NEWCOMERS_MAX),
            _ if fields.get("newcomers").is_some() => {
                let hint = "each of them asks once: remove `rate` and `callers`";
                self.errors.push(fields.position(), "`newcomers` have no pace", hint);
                return None;
            }
            (Some(_), None) => ("rate", RATE_MAX),
            (None, Some(_)) => ("callers", CALLERS_MAX),
            (found, _) => {
                let what = if found.is_some() {
                    "`load` has both `rate` and `callers`"
                } else {
                    "`load` has neither `rate` nor `callers`"
                };
                let hint = "`rate` is requests a second, `callers` is how many ask one request after the other; write one of them";
                self.errors.push(fields.position(), what, hint);
                return None;
            }
        };
        let pace = |n: u64| {
            let n = u32::try_from(n).unwrap_or(u32::MAX);
            if key == "callers" { Pace::Closed(n) } else { Pace::Open(n) }
        };
        let node = fields.get(key)?;
        if matches!(node.value, Value::Map(_)) {
            let names: Vec<&str> = topology.regions.iter().map(|r| &**r).collect();
            let path = fields.name(key);
            let by_region = Mapping::of(node, &path, &names, self.errors)?;
            let each: Vec<Option<u64>> = names
                .iter()
                .map(|name| by_region.read_or(name, 0, self.errors, |t| decode::whole(t, max)))
                .collect();
            if let Some(witness) = topology.witnesses.iter().find(|at| by_region.get(names[**at]).is_some()) {
                let what = format!("`{}` is a witness, which serves no callers", names[*witness]);
                self.errors.push(&node.position, what, "take it out");
            }
            return each.into_iter().map(|n| n.map(pace)).collect();
        }
        let all = fields.read(key, self.errors, |t| decode::whole(t, max))?;
        let of_region = |region| pace(if topology.witnesses.contains(&region) { 0 } else { all });
        Some((0..topology.regions.len()).map(of_region).collect())
    }

    fn expect(&mut self, node: &YamlNode, policies: Option<&[Policy]>) -> Option<Expect> {
        let fields = Mapping::of(node, "expect", EXPECT, self.errors)?;
        let must = fields.get("must").map_or(Some(Vec::new()), |node| self.invariants(node, "expect.must"));
        let not = fields.get("not").map_or(Some(Vec::new()), |node| self.waived(node));
        let recovery = match fields.get("recovery") {
            None => Some(None),
            Some(_) => fields.read("recovery", self.errors, |t| time(t, Duration::ZERO)).map(Some),
        };
        let errors = fields.get("errors").map_or(Some(Vec::new()), |node| self.texts(node, "expect.errors"));
        let pass_marks = self.pass_marks(&fields, policies);
        Some(Expect { must: must?, not: not?, recovery: recovery?, errors: errors?, pass_marks })
    }

    /// Each key has one percentage for all policies, or one for each of some. Wrong marks are reported.
    fn pass_marks(&mut self, fields: &Mapping<'_>, policies: Option<&[Policy]>) -> PassMarks {
        let mut marks = PassMarks::default();
        for (measure, key) in [(Measure::Oversold, "max_oversold"), (Measure::Denied, "max_denied")] {
            let (Some(node), path) = (fields.get(key), fields.name(key)) else { continue };
            let mut given = Vec::new();
            match &node.value {
                Value::Map(entries) if !entries.is_empty() => {
                    for (key, node) in decode::entries(node, &path, self.errors).into_iter().flatten() {
                        if let Some(Err(error)) = policies.map(|all| pass_marks::policy(&key.name, all)) {
                            let problem = format!("a mark of `{path}` {}", error.problem());
                            self.errors.push(&key.position, problem, error.hint());
                        }
                        given.push((Some(key.name.clone()), format!("{path}.{}", key.name), node));
                    }
                }
                _ => given.push((None, path, node)),
            }
            for (policy, path, node) in given {
                let most = decode::read(node, &path, self.errors, |text| pass_marks::share(measure, text));
                marks.0.extend(most.map(|most| ((measure, policy), most)));
            }
        }
        marks
    }

    fn invariants(&mut self, node: &YamlNode, name: &str) -> Option<Vec<String>> {
        let items = decode::items(node, name, self.errors)?;
        let each: Vec<Option<String>> =
            items.iter().map(|item| decode::read(item, name, self.errors, invariant)).collect();
        each.into_iter().collect()
    }

    fn waived(&mut self, node: &YamlNode) -> Option<Vec<(String, String)>> {
        let entries = decode::entries(node, "expect.not", self.errors)?;
        let mut waived = Vec::new();
        for (key, why) in entries {
            if let Err(error) = invariant(&key.name) {
                self.errors.push(
                    &key.position,
                    format!("{} is no invariant", excerpt(&key.name)),
                    error.hint(),
                );
            }
            let why = decode::read(why, &key.name, self.errors, |t| {
                decode::plain(t, TEXT_BYTES_MAX).map(str::to_owned)
            });
            waived.push((key.name.clone(), why?));
        }
        Some(waived)
    }

    fn texts(&mut self, node: &YamlNode, name: &str) -> Option<Vec<String>> {
        let items = decode::items(node, name, self.errors)?;
        let text = |t: &str| decode::plain(t, TEXT_BYTES_MAX).map(str::to_owned);
        let each: Vec<Option<String>> =
            items.iter().map(|item| decode::read(item, name, self.errors, text)).collect();
        each.into_iter().collect()
    }
}

/// Accepts only the name of a known invariant.
fn invariant(name: &str) -> Result<String, ValueError> {
    let names = quorate_checks::invariants::ALL.map(|invariant| invariant.name());
    if names.contains(&name) {
        return Ok(name.to_owned());
    }
    Err(ValueError::new(format!("is {}, which is no invariant", excerpt(name)), did_you_mean(name, &names)))
}
