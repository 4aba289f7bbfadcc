//! The flags and files of `quorate-chaos rehearse`.

use crate::cluster::read_customers;
use anyhow::{Context as _, bail, ensure};
use clap::builder::PossibleValuesParser;
use clap::value_parser;
use quorate::cli::out;
use quorate_checks::application::Offer;
use quorate_checks::audit::Audit;
use quorate_config::error::{did_you_mean, excerpt};
use quorate_config::{REGIONS_MAX, policies};
use quorate_quota::amount::{Micros, QUOTA_MAX};
use quorate_quota::policy::{Policy, RegionName};
use quorate_sim::rehearsal::customers::Customers;
use quorate_sim::rehearsal::fault::Fault;
use quorate_sim::rehearsal::findings::{Findings, Plan};
use quorate_sim::rehearsal::generated::size;
use quorate_sim::rehearsal::text;
use quorate_sim::rehearsal::together::{Business, FileCosts};
use quorate_sim::rehearsal::traffic::{Conditions, REQUESTS_MAX, Traffic};
use quorate_sim::rehearsal::variants::{self, AS_WRITTEN, NAMES, Variant};
use quorate_sim::replay::command::parse_fraction;
use quorate_sim::replay::trace::Trace;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

const FAULT_MAX: Duration = Duration::from_secs(6 * 3_600);
/// By default the policies share so many requests a run, and each has at least the second number.
const REQUESTS_DEFAULT: (usize, usize) = (12_000, 1_500);
/// A longer fault has more requests at least, so that the sample keeps its tenants.
const USUAL_LENGTH: Duration = Duration::from_secs(300);
/// The variants in which all policies are rehearsed together, unless others are named.
const TOGETHER: [&str; 4] = [AS_WRITTEN, "strict", "strict+keep", "approximate+local+count"];

/// Shows what faults would cost your policies, and what other modes and settings would cost
#[derive(Debug, clap::Args)]
pub struct RehearseArgs {
    /// A policy file, or - for standard input
    #[arg(value_name = "POLICIES.yaml")]
    policies: PathBuf,
    /// Customers, as `quorate customers import` reads them [default: some of each plan]
    #[arg(long, value_name = "FILE")]
    customers: Option<PathBuf>,
    /// Requests, as CSV with the columns `t_ms,tenant,cost`, and any that `yield` and `fair_by` name
    /// [default: generated to suit each limit]
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Only these policies
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    policy: Vec<String>,
    /// Only these faults
    #[arg(long, value_delimiter = ',')]
    fault: Vec<Fault>,
    /// Only these variants
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new([AS_WRITTEN].into_iter().chain(NAMES)))]
    variant: Vec<String>,
    /// How long each fault lasts, from 1s to 6h
    #[arg(long = "for", value_name = "TIME", default_value = "5m", value_parser = parse_length)]
    length: Duration,
    /// The number of regions [default: 3, or more if `weights` name more]
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..=REGIONS_MAX as i64))]
    regions: Option<u8>,
    /// The region that faults hit [default: the one with the policy's largest weight]
    #[arg(long, value_name = "REGION")]
    hit: Option<String>,
    /// Give each region two replicas
    #[arg(long)]
    replicas: bool,
    /// The fraction of requests that go to another region than their tenant's
    #[arg(long, value_name = "FRACTION", default_value = "0", value_parser = parse_fraction)]
    roam: f64,
    /// The balance of prepaid customers whose plan or limit gives them none
    #[arg(long, value_name = "TOKENS", default_value = "100000000")]
    #[arg(value_parser = value_parser!(u64).range(..=QUOTA_MAX.unsigned_abs()))]
    credit: u64,
    /// Sample the tenants, so that a run has about so many requests [default: fewer for more policies]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(REQUESTS_MAX)))]
    requests: Option<u32>,
    /// The same seed gives the same figures
    #[arg(long, value_name = "N", default_value = "1")]
    seed: u64,
    /// The runs at a time [default: one for each core]
    #[arg(long, value_name = "N")]
    threads: Option<NonZeroUsize>,
    /// Print JSON, with counts and with each variant's YAML
    #[arg(long)]
    json: bool,
    /// Only print the YAML of the variants
    #[arg(long, conflicts_with = "json")]
    yaml: bool,
}

impl RehearseArgs {
    /// The exit code is 1 if a promise was broken.
    ///
    /// # Errors
    /// A file or a flag is wrong, or a policy's traffic proves nothing.
    pub fn run(&self) -> anyhow::Result<ExitCode> {
        let file = policies::load(&self.policies, None)?;
        let (chosen, skipped) = self.chosen(&file)?;
        let regions = self.region_names(&chosen)?;
        let plan = self.plan(regions.len())?;
        let variants =
            chosen.iter().map(|policy| self.variants(policy, &file)).collect::<Result<Vec<_>, _>>()?;
        if self.yaml {
            self.say(&Vec::from_iter(variants.iter().flatten().map(yaml)).join("---\n"));
            return Ok(ExitCode::SUCCESS);
        }
        let (conditions, traces) = (self.conditions(&file, chosen.len())?, self.traces(&chosen)?);
        self.say(&text::heading(&plan, self.trace.is_some()));
        let mut all = Vec::new();
        for (policy, variants) in chosen.into_iter().zip(variants) {
            let mut regions = regions.clone();
            regions.sort_by_key(|name| Reverse((self.hit.as_deref() == Some(&**name), policy.weight(name))));
            let traffic = Traffic::new(policy, regions, traces.get(&trace_name(policy)), &conditions)?;
            let findings = plan.rehearse(policy, &variants, &traffic)?;
            self.say(&text::policy(&plan, &findings));
            all.push(findings);
        }
        let together = self.together(&plan, (&file, regions), &conditions)?;
        self.say(&text::legend(&all, &skipped));
        if self.json {
            let json = serde_json::json!({ "conditions": plan, "policies": all, "together": together, "skipped": skipped });
            out::write(format_args!("{json:#}\n"));
        }
        let is_broken = together.iter().flat_map(|file| file.faults.values()).any(Audit::is_broken);
        if is_broken { Ok(ExitCode::FAILURE) } else { exit_code(&all) }
    }

    /// Empty if that would show no more than each policy does alone.
    fn together(
        &self,
        plan: &Plan,
        (file, mut regions): (&[Policy], Vec<RegionName>),
        conditions: &Conditions,
    ) -> anyhow::Result<Vec<FileCosts>> {
        let offer = match Offer::new(file, &self.policy) {
            Ok(offer) if offer.sells() => offer,
            Ok(_) => return Ok(Vec::new()),
            Err(why) => {
                self.say(&format!("\nThe policies are not rehearsed together: {why}\n"));
                return Ok(Vec::new());
            }
        };
        regions.sort_by_key(|name| self.hit.as_deref() != Some(&**name));
        let terms = conditions.customers.by_name.values().cloned().collect();
        let mut names = Vec::from_iter([AS_WRITTEN].into_iter().chain(NAMES));
        names.retain(|name| match self.variant.is_empty() {
            true => TOGETHER.contains(name),
            false => self.variant.iter().any(|named| named == name),
        });
        let costs = plan.rehearse_together(&Business { offer, regions, terms }, &names)?;
        self.say(&text::together(plan, &costs));
        Ok(costs)
    }

    fn say(&self, text: &str) {
        if !self.json {
            out::write(format_args!("{text}"));
        }
    }

    /// The policies to rehearse, and the names of those that admit everything or nothing.
    fn chosen<'a>(&self, file: &'a [Policy]) -> anyhow::Result<(Vec<&'a Policy>, Vec<String>)> {
        let (path, names) =
            (self.policies.display(), Vec::from_iter(file.iter().map(|policy| &*policy.name)));
        if let Some(unknown) = self.policy.iter().find(|name| !names.contains(&name.as_str())) {
            bail!("--policy: {path} has no policy {}; {}", excerpt(unknown), did_you_mean(unknown, &names));
        }
        let is_named = |policy: &&Policy| {
            self.policy.is_empty() || self.policy.iter().any(|name| **name == *policy.name)
        };
        let (chosen, skipped): (Vec<_>, Vec<_>) = file.iter().filter(is_named).partition(|policy| {
            policy.limit.amount().is_some() && (policy.plans.is_some() || size(&policy.limit).is_positive())
        });
        ensure!(
            !chosen.is_empty(),
            "{path}: there is nothing to rehearse; choose a policy with a limit above 0"
        );
        Ok((chosen, skipped.iter().map(|policy| policy.name.to_string()).collect()))
    }

    /// The regions that weights name, and as many others as are missing.
    fn region_names(&self, chosen: &[&Policy]) -> anyhow::Result<Vec<RegionName>> {
        let named: BTreeSet<RegionName> =
            chosen.iter().flat_map(|policy| policy.weights.keys()).cloned().collect();
        let count = self.regions.map_or(named.len().clamp(3, REGIONS_MAX), usize::from);
        ensure!(
            named.len() <= count,
            "`weights` name {} regions, and the cluster has {count}; raise `--regions`, or choose a `--policy`",
            named.len()
        );
        let others =
            (1..).map(|n| RegionName::from(format!("region-{n}"))).filter(|name| !named.contains(name));
        let regions: Vec<RegionName> = named.iter().cloned().chain(others).take(count).collect();
        let names = Vec::from_iter(regions.iter().map(|name| &**name));
        if let Some(hit) = self.hit.as_deref().filter(|hit| !names.contains(hit)) {
            bail!("--hit: there is no region {}; {}", excerpt(hit), did_you_mean(hit, &names));
        }
        Ok(regions)
    }

    fn plan(&self, regions: usize) -> anyhow::Result<Plan> {
        let mut faults = if self.fault.is_empty() { Fault::usual(regions) } else { self.fault.clone() };
        faults.sort_unstable();
        faults.dedup();
        if let Some(fault) = faults.iter().find(|fault| regions == 1 && fault.needs_other_regions()) {
            bail!(
                "a {} needs several regions; raise `--regions`, or try `--fault lost-member`",
                fault.title()
            );
        }
        let threads =
            self.threads.or_else(|| std::thread::available_parallelism().ok()).map_or(1, usize::from);
        Ok(Plan {
            faults,
            fault_seconds: self.length.as_secs(),
            regions,
            replicas: self.replicas,
            seed: self.seed,
            threads,
        })
    }

    fn variants(&self, policy: &Policy, file: &[Policy]) -> anyhow::Result<Vec<Variant>> {
        let mut all = variants::of(policy, file);
        let possible = Vec::from_iter(all.iter().map(|variant| variant.name)).join(", ");
        let is_named = |name: &str| self.variant.is_empty() || self.variant.iter().any(|named| named == name);
        all.retain(|variant| !self.variant.is_empty() || variant.is_usual(policy));
        all.retain(|variant| is_named(variant.name) || variant.is_as_written && is_named(AS_WRITTEN));
        ensure!(
            !all.is_empty(),
            "--variant: `{}` can only be {possible}; add one of them, or choose a `--policy`",
            policy.name
        );
        Ok(all)
    }

    fn conditions(&self, file: &[Policy], policies: usize) -> anyhow::Result<Conditions> {
        let by_name = self.customers.as_deref().map(|path| read_customers(path, file)).transpose()?;
        let by_name = by_name.unwrap_or_default();
        let (shared, least) = REQUESTS_DEFAULT;
        let least = least * (self.length.div_duration_f64(USUAL_LENGTH) as usize).max(1);
        Ok(Conditions {
            customers: Customers { by_name, credit: self.credit },
            fault_length: Micros::from_duration(self.length),
            requests: self.requests.map_or((shared / policies).max(least), |requests| requests as usize),
            roam: self.roam,
            seed: self.seed,
        })
    }

    /// The trace as each of these policies reads it.
    fn traces<'a>(&self, chosen: &[&'a Policy]) -> anyhow::Result<BTreeMap<TraceName<'a>, Trace>> {
        let Some(path) = &self.trace else { return Ok(BTreeMap::new()) };
        let (bytes, readers) = (
            Trace::bytes(path)?,
            BTreeMap::from_iter(chosen.iter().map(|policy| (trace_name(policy), *policy))),
        );
        let parse = |(name, policy): (_, &Policy)| {
            let trace = Trace::parse_shared(&bytes, policy.cost.as_deref(), policy.floors());
            Ok((name, trace.with_context(|| path.display().to_string())?))
        };
        readers.into_iter().map(parse).collect()
    }
}

/// Policies read a trace alike if they charge the same cost, unless they have classes or tenants.
type TraceName<'a> = (Option<&'a str>, Option<&'a str>);

fn trace_name(policy: &Policy) -> TraceName<'_> {
    (policy.cost.as_deref(), policy.floors().map(|_| &*policy.name))
}

fn exit_code(all: &[Findings]) -> anyhow::Result<ExitCode> {
    if all.iter().any(Findings::is_broken) {
        return Ok(ExitCode::FAILURE);
    }
    match all.iter().find(|findings| findings.proves_nothing()) {
        Some(Findings { name, .. }) => {
            bail!("the rehearsal of `{name}` proves nothing: no token was within the limit")
        }
        None => Ok(ExitCode::SUCCESS),
    }
}

fn yaml(variant: &Variant) -> String {
    format!("# {}\n{}", variant.name, variant.yaml)
}

fn parse_length(text: &str) -> Result<Duration, String> {
    quorate_config::duration(text, Duration::from_secs(1), FAULT_MAX)
}
