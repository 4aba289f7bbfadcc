//! `quorate validate FILE...`: reports all errors in region and policy files, and prints each policy's
//! guarantee.

mod caveats;
mod counted;
mod customers;
mod numbers;
mod partition;
mod quota;
mod sharing;
mod sliding;
mod summary;
mod token_bucket;
mod topology;
mod waits;

use super::out::Stdout;
use crate::node;
use partition::Partition;
use quorate_config::yaml::{self, Value, YamlNode};
use quorate_config::{
    Config, ConfigError, Diagnostic, Diagnostics, Position, env, former_defaults, policies, read, region,
    warnings,
};
use quorate_quota::amount::Micros;
use quorate_quota::guarantee::counted::CountedGuarantee;
use quorate_quota::guarantee::{Guarantee, QuotaGuarantee, RTT_ASSUMED};
use quorate_quota::policy::{Policy, RegionName};
use serde_json::{Value as Json, json};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use topology::Topology;
use waits::Waits;

/// Check region and policy files, and print each policy's guarantee.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Args {
    /// Region or policy files; the kind of each is detected from its keys
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// The regions to compute guarantees for [default: those of a region file, else three equal ones]
    #[arg(long, value_delimiter = ',', value_name = "NAME,...")]
    pub regions: Vec<String>,
    /// Also print each region's share, the pool, plans, and what prevents waits
    #[arg(long)]
    pub details: bool,
    /// Print one JSON object instead of text
    #[arg(long)]
    pub json: bool,
}

/// The result of the command, ordered by severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// All files are valid: exit code 0.
    Valid,
    /// A file is invalid: exit code 1.
    Invalid,
    /// A file or an argument could not be read: exit code 2.
    Unreadable,
}

impl From<Outcome> for ExitCode {
    fn from(outcome: Outcome) -> Self {
        Self::from(match outcome {
            Outcome::Valid => 0,
            Outcome::Invalid => 1,
            Outcome::Unreadable => 2,
        })
    }
}

/// Runs the command. See [`Outcome`] for the exit codes.
#[must_use]
pub fn run(args: &Args) -> ExitCode {
    match check(args, &mut Stdout, &mut io::stderr().lock()) {
        Ok(outcome) => outcome.into(),
        Err(error) => {
            errln!("quorate: standard output: {error}; what was written is not all");
            Outcome::Unreadable.into()
        }
    }
}

/// Checks the files. Writes errors to `err` and guarantees to `out`; with `--json`, both go to `out`.
///
/// # Errors
/// Writing failed.
pub fn check(args: &Args, out: &mut impl Write, err: &mut impl Write) -> io::Result<Outcome> {
    if let Some(name) = args.regions.iter().find(|name| !is_region_name(name)) {
        writeln!(
            err,
            "--regions: {name:?} is not a region's name; use a-z, 0-9 and `-`, as in us-east,eu-west"
        )?;
        return Ok(Outcome::Unreadable);
    }
    let texts: Vec<Source<'_>> = args.files.iter().map(|file| Source::open(file)).collect();
    let topology = find_topology(&args.regions, &texts);
    let mut checked: Vec<Checked> = texts.into_iter().map(|source| source.check(&topology)).collect();
    warn_of_unsent_keys(&mut checked);
    let outcome = checked.iter().map(Checked::outcome).max().unwrap_or(Outcome::Valid);
    if args.json {
        let files: Vec<Json> = checked.iter().map(|c| c.json(&topology)).collect();
        writeln!(out, "{:#}", json!({ "valid": outcome == Outcome::Valid, "files": files }))?;
        return Ok(outcome);
    }
    for file in &checked {
        file.write(&topology, args, out, err)?;
    }
    Ok(outcome)
}

/// A file's text and YAML tree.
struct Source<'a> {
    file: &'a Path,
    read: Result<(String, YamlNode), ConfigError>,
}

impl<'a> Source<'a> {
    fn open(file: &'a Path) -> Self {
        let read = read(file).and_then(|text| {
            let root = yaml::parse(file, &text).map_err(ConfigError::Invalid)?;
            Ok((text, root))
        });
        Self { file, read }
    }

    fn check(self, topology: &Topology) -> Checked {
        let file = self.file.to_owned();
        let mut warnings = Diagnostics::new(&file);
        let result = self.read.and_then(|(text, root)| {
            warnings = warnings::of_tree(&file, &root);
            let content = match kind_of(&root) {
                Kind::Region => region::parse(&file, &text, &env::of_process())
                    .and_then(|config| with_policies(&file, &root, config)),
                Kind::Policies => {
                    policies::read(&file, &root, topology.known.as_deref()).map(Content::Policies)
                }
                Kind::Neither => Err(neither(&file, &root)),
            };
            if let Ok(Content::Region(config)) = &content {
                warnings::warn_of_missing_files(&root, config, &mut warnings);
                former_defaults::warn(&root, config, node::is_upgrading(&config.data_dir), &mut warnings);
            }
            if let Ok(Content::Policies(policies)) = &content {
                warnings::warn_of_unreachable_limits(&root, policies, &mut warnings);
            }
            content.map_err(ConfigError::Invalid)
        });
        Checked { file, result, warnings }
    }
}

/// Warns of policy keys that a region's `forward_auth` never sends. The policies come from the policy files
/// among those `checked`, or else from the file that the region names.
fn warn_of_unsent_keys(checked: &mut [Checked]) {
    let given = checked.iter().filter_map(|file| match &file.result {
        Ok(Content::Policies(policies)) => Some(policies.clone()),
        _ => None,
    });
    let given = given.reduce(|all, more| [all, more].concat());
    for Checked { result, warnings, .. } in checked {
        let Ok(Content::Region(region)) = result else { continue };
        let Some(forward_auth) = &region.forward_auth else { continue };
        let policies = given.as_ref().unwrap_or(&region.policies);
        warnings::warn_of_unsent_keys((&region.root, forward_auth), policies.iter(), warnings);
    }
}

/// Checks the policy file that a region file names, because the daemon does not start without it.
fn with_policies(file: &Path, root: &YamlNode, config: Config) -> Result<Content, Diagnostics> {
    let mut errors = Diagnostics::new(file);
    let position = root.get("policies").map_or(Position::START, |node| node.position.clone());
    let mut policies = Vec::new();
    match config.policies.as_deref().map(|named| policies::load(named, Some(&config.cluster.serving()))) {
        None => {}
        Some(Ok(named)) => policies = named,
        Some(Err(ConfigError::Unreadable { file, error })) => {
            let problem = format!("`policies` names a file that cannot be read: {}: {error}", file.display());
            errors.push(&position, problem, "check the path, which is relative to this file");
        }
        Some(Err(ConfigError::Invalid(invalid))) => {
            let problem = format!("`policies` names an invalid file: {}", invalid.file().display());
            errors.push(&position, problem, "fix the errors that `quorate validate` lists for that file");
        }
    }
    for problem in
        config.gateway.iter().flat_map(|gateway| quorate_gateway::check(gateway, &config.cluster.serving()))
    {
        errors.push(&position, "`policies` names a file that cannot be used", problem);
    }
    errors.into_result(Some(Content::Region(Box::new(Region { config, root: root.clone(), policies }))))
}

enum Kind {
    Region,
    Policies,
    Neither,
}

/// Detects whether a file is a region file or a policy file. Both have a `policies` key (a path or a list),
/// so any other key of a region file decides.
fn kind_of(root: &YamlNode) -> Kind {
    let Value::Map(entries) = &root.value else { return Kind::Neither };
    let list = entries
        .iter()
        .any(|(k, v)| k.name == "policies" && matches!(v.value, Value::List(_) | Value::Map(_)));
    let of_region = |(key, _): &&(yaml::Key, YamlNode)| {
        key.name != "policies" && region::KEYS.contains(&key.name.as_str())
    };
    let only_policies = entries.iter().all(|(k, _)| k.name == "policies");
    match entries.iter().filter(of_region).count() {
        _ if root.get("tests").is_some() => Kind::Neither,
        0 if list || only_policies && !entries.is_empty() => Kind::Policies,
        0 => Kind::Neither,
        _ => Kind::Region,
    }
}

fn neither(file: &Path, root: &YamlNode) -> Diagnostics {
    let mut diagnostics = Diagnostics::new(file);
    let what = "this is neither a region file (`store`, `cluster`, …) nor a policy file (`policies`)";
    let hint = if root.get("descriptors").is_some() {
        "convert it with `quorate import envoy-ratelimit`"
    } else if root.get("tests").is_some() {
        "run it with `quorate test`"
    } else if root.get("kind").is_some() {
        "give the file inside this manifest; `quorate import envoy-ratelimit` reads that service's ConfigMap"
    } else {
        "check its top-level keys against config/region.yaml or config/policies.yaml"
    };
    diagnostics.push(&Position::START, what, hint);
    diagnostics
}

fn is_region_name(name: &str) -> bool {
    (1..=63).contains(&name.len())
        && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
}

/// The regions to compute guarantees for. They come from `--regions`, or else from the first region file.
fn find_topology(named: &[String], sources: &[Source<'_>]) -> Topology {
    let region_file = sources.iter().find_map(|source| {
        let (text, root) = source.read.as_ref().ok()?;
        matches!(kind_of(root), Kind::Region).then_some((source.file, text, root))
    });
    let known = if named.is_empty() {
        region_file.map(|(_, _, root)| region::region_names(root)).filter(|names| !names.is_empty())
    } else {
        Some(named.iter().map(|name| Arc::from(name.as_str())).collect())
    };
    let config = region_file.and_then(|(file, text, _)| region::parse(file, text, &env::of_process()).ok());
    let rtt = config.map_or(RTT_ASSUMED, |config| Micros::from_duration(config.cluster.rtt_max));
    let placeholders = || (1..=3).map(|n| format!("region-{n}").into()).collect();
    Topology { regions: known.clone().unwrap_or_else(placeholders), known, rtt }
}

/// A parsed region file, with its YAML tree and the policies of the policy file that it names.
struct Region {
    config: Config,
    root: YamlNode,
    policies: Vec<Policy>,
}

impl std::ops::Deref for Region {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.config
    }
}

enum Content {
    Region(Box<Region>),
    Policies(Vec<Policy>),
}

/// A file and the result of checking it.
struct Checked {
    file: PathBuf,
    result: Result<Content, ConfigError>,
    warnings: Diagnostics,
}

impl Checked {
    fn outcome(&self) -> Outcome {
        match &self.result {
            Ok(_) => Outcome::Valid,
            Err(ConfigError::Invalid(_)) => Outcome::Invalid,
            Err(ConfigError::Unreadable { .. }) => Outcome::Unreadable,
        }
    }

    fn write(
        &self,
        topology: &Topology,
        args: &Args,
        out: &mut impl Write,
        err: &mut impl Write,
    ) -> io::Result<()> {
        let file = self.file.display();
        if !self.warnings.is_empty() {
            writeln!(err, "{}", self.warnings)?;
        }
        match &self.result {
            Err(error) => writeln!(err, "{error}"),
            Ok(Content::Region(config)) if config.role == quorate_config::Role::Replica => {
                let (region, cluster) = (&config.region, &config.cluster.name);
                writeln!(out, "{file}: a replica of region `{region}` of cluster `{cluster}`: valid")?;
                writeln!(out, "  in a region with replicas, `on_store_failure: local` means `deny`")
            }
            Ok(Content::Region(config)) => {
                let witness = |name: &RegionName| match config.cluster.witnesses.contains(name) {
                    true => format!("{name}, a witness"),
                    false => name.to_string(),
                };
                let names: Vec<String> = config.cluster.names().iter().map(witness).collect();
                writeln!(
                    out,
                    "{file}: {}region `{}` of cluster `{}` ({}): valid",
                    if config.role == quorate_config::Role::Standby { "the standby of " } else { "" },
                    config.region,
                    config.cluster.name,
                    names.join(", ")
                )?;
                if config.cluster.may_found {
                    return Ok(());
                }
                writeln!(out, "  it grows a cluster that began as one region; a new one needs `cluster.name`")
            }
            Ok(Content::Policies(policies)) => {
                let many = if policies.len() == 1 { "policy" } else { "policies" };
                writeln!(out, "{file}: {} {many}: valid", policies.len())?;
                write_policies(policies, topology, args, out)
            }
        }
    }

    fn json(&self, topology: &Topology) -> Json {
        let mut json = self.result_json(topology);
        if !self.warnings.is_empty() {
            json["warnings"] = self.warnings.iter().map(error_json).collect();
        }
        json
    }

    fn result_json(&self, topology: &Topology) -> Json {
        let file = self.file.display().to_string();
        match &self.result {
            Err(ConfigError::Unreadable { error, .. }) => {
                json!({ "file": file, "valid": false, "unreadable": error.to_string() })
            }
            Err(ConfigError::Invalid(diagnostics)) => {
                json!({ "file": file, "valid": false, "faults": diagnostics.iter().map(error_json).collect::<Vec<_>>() })
            }
            Ok(Content::Region(config)) => {
                let regions: Vec<_> = config.cluster.serving().iter().map(ToString::to_string).collect();
                json!({ "file": file, "valid": true, "region": &*config.region, "cluster": &*config.cluster.name, "regions": regions })
            }
            Ok(Content::Policies(policies)) => {
                let policies: Vec<Json> = policies.iter().map(|p| policy_json(p, topology)).collect();
                json!({ "file": file, "valid": true, "policies": policies })
            }
        }
    }
}

fn write_policies(
    policies: &[Policy],
    topology: &Topology,
    args: &Args,
    out: &mut impl Write,
) -> io::Result<()> {
    for policy in policies {
        write!(out, "\n{}", summary::describe(policy, topology))?;
        if args.details {
            for line in details(policy, topology).lines() {
                writeln!(out, "  {line}")?;
            }
        }
    }
    if args.details || policies.is_empty() {
        return Ok(());
    }
    writeln!(out, "\nA bound is for one bucket, in all regions together. --details says more.")?;
    if policies.iter().any(summary::denies_without_store) {
        writeln!(out, "While Redis is down, limits deny unless their `on_store_failure` says otherwise.")?;
    }
    if topology.known.is_none() {
        writeln!(
            out,
            "Policies without `weights` assume three regions; name yours with --regions or a region file."
        )?;
    }
    Ok(())
}

fn error_json(diagnostic: &Diagnostic) -> Json {
    let Diagnostic { position, problem: what, hint: mend } = diagnostic;
    match position {
        Position::At { line, column } => {
            json!({ "line": line, "column": column, "what": what, "mend": mend })
        }
        Position::Env(name) => json!({ "variable": &**name, "what": what, "mend": mend }),
    }
}

fn policy_json(policy: &Policy, topology: &Topology) -> Json {
    let mut json = guarantee_json(policy, topology);
    if let Some(waits) = Waits::of(policy, topology) {
        json["waits"] = waits.to_json();
    }
    if let Some(partition) = Partition::of(policy, topology) {
        json["partition"] = partition.to_json();
    }
    if let Some(sharing) = sharing::to_json(policy) {
        json["sharing"] = sharing;
    }
    json
}

fn guarantee_json(policy: &Policy, topology: &Topology) -> Json {
    let regions = topology.regions_of(policy);
    if let Some(guarantee) = CountedGuarantee::of(policy, &regions) {
        return counted::to_json(policy, &guarantee);
    }
    if let Some(sliding) = sliding::Sliding::of(policy, &regions) {
        return sliding.to_json();
    }
    if let Some(guarantee) = QuotaGuarantee::of(policy, &regions) {
        return quota::to_json(policy, &guarantee);
    }
    let Some(guarantee) = Guarantee::of(policy, &regions, topology.rtt) else {
        return json!({ "name": &*policy.name, "domain": &*policy.domain, (policy.mode_name()): true });
    };
    token_bucket::to_json(policy, &guarantee)
}

/// What `--details` adds to a policy's summary.
fn details(policy: &Policy, topology: &Topology) -> String {
    let mut text = String::new();
    let regions = topology.regions_of(policy);
    // Writing to a String does not fail.
    if let Some(guarantee) = CountedGuarantee::of(policy, &regions) {
        let _ = counted::describe(&mut text, policy, &guarantee, topology);
    } else if let Some(sliding) = sliding::Sliding::of(policy, &regions) {
        let _ = sliding.describe(&mut text, topology);
    } else if let Some(guarantee) = QuotaGuarantee::of(policy, &regions) {
        let _ = quota::describe(&mut text, policy, &guarantee, topology);
    } else if let Some(guarantee) = Guarantee::of(policy, &regions, topology.rtt) {
        let _ = token_bucket::describe(&mut text, policy, &guarantee, topology);
    }
    text + &customers::describe(policy)
}
