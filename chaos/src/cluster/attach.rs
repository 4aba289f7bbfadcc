//! `--attach`: loads and judges an existing cluster while its operator injects the faults.
//!
//! No other client may use the tested buckets, because the history would lack its requests.

mod marks;
mod terms;

use super::admin::Admin;
use super::application::{Business, Http, REQUESTS_MAX};
use super::command::stopped;
use super::files::Files;
use super::pass_marks::MarkFlags;
use super::progress::Progress;
use super::recording::Recording;
use super::scenario::Expect;
use super::sync::lock;
use super::verdict;
use super::versions::{self, ClusterConfig, ConfigChange};
use crate::workload::{Load, Pace, Recorder, Target, Transport};
use anyhow::{Context as _, anyhow, bail, ensure};
use marks::Marks;
use quorate_checks::application::{Application, Setting};
use quorate_checks::oracle::{History, RunInfo};
use quorate_config as config;
use quorate_quota::amount::Micros;
use quorate_quota::policy::{Policy, RegionName};
use quorate_server::state::DaemonState;
use reqwest::Method;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How to test a cluster that exists already.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Attach {
    /// Test a cluster that exists already: the HTTP and the admin URL of each region,
    /// `http://a:8080,http://a:8083,http://b:8080,...`. Faults are your own: type a fault's name when it
    /// begins, and `healed` when it ends. Enter or SIGUSR1 does either
    #[arg(long, value_name = "URL,URL,...", value_delimiter = ',', conflicts_with_all = ["scenario", "netns", "keep", "quorate"])]
    pub attach: Vec<String>,
    /// A bucket to ask for, which nobody else may use: `policy:key=value,...`; may be given more than once
    #[arg(long, value_name = "POLICY:KEY=VALUE,...", requires = "attach")]
    pub bucket: Vec<String>,
    /// Call the cluster's policies as an application does, with new customers that are removed afterwards
    #[arg(long, requires = "attach")]
    pub application: bool,
    /// A file with the admin token
    #[arg(long, value_name = "FILE", env = "QUORATE_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
    /// Requests a second, for each bucket in each region
    #[arg(long, value_name = "N", default_value_t = 20, requires = "attach")]
    pub rate: u32,
    /// Tokens a request
    #[arg(long, value_name = "N", default_value_t = 1, requires = "attach")]
    pub cost: u32,
    /// For how long, such as `60s` or `10m`
    #[arg(long, value_name = "TIME", default_value = "60s", requires = "attach", value_parser = duration)]
    pub duration: Duration,
}

fn duration(text: &str) -> Result<Duration, String> {
    config::duration(text, Duration::from_secs(1), Duration::from_secs(86_400))
}

impl Attach {
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        !self.attach.is_empty()
    }
}

/// Sends load to the cluster, judges the history and returns the exit code.
pub async fn run(
    attached: &Attach,
    (files, marks): (&Files, &MarkFlags),
    seed: u64,
    report: Option<&Path>,
) -> anyhow::Result<u8> {
    let cluster = Cluster::connect(attached, files).await?;
    let pass_marks = marks.read(&cluster.policies)?;
    let progress = Progress::new(&format!("attached to {}", cluster.name), attached.duration, false);
    for load in &cluster.loads {
        progress.message(&format!(
            "nobody else may use {}: what others are admitted is not seen here",
            load.limit_name()
        ));
    }
    let mut history = cluster.run(seed, attached, &progress).await?;
    history.run.replay += &(files.flags() + &marks.flags());
    let elsewhere = ("quiet-logs".to_owned(), "its logs are not read from here".to_owned());
    let expect = Expect { not: vec![elsewhere], pass_marks, ..Expect::default() };
    verdict::conclude(&history, &expect, report, "attached", None)
}

/// A cluster, as its admin listeners describe it.
struct Cluster {
    name: String,
    admin: Admin,
    targets: Vec<Target>,
    /// The regions named in `--attach`.
    regions: Vec<String>,
    /// All members of the cluster, attached or not.
    members: Vec<RegionName>,
    version: u64,
    policies: Vec<Policy>,
    loads: Vec<Load>,
    business: Option<Business>,
}

impl Cluster {
    async fn connect(args: &Attach, files: &Files) -> anyhow::Result<Self> {
        let pairs = args.attach.chunks(2);
        if !args.attach.len().is_multiple_of(2) {
            bail!("--attach: {} URLs; give two for each region, first HTTP, then admin", args.attach.len());
        }
        let url = |url: &String| url.trim_end_matches('/').to_owned();
        let (http, admin): (Vec<String>, Vec<String>) =
            pairs.filter_map(|pair| Some((url(pair.first()?), url(pair.get(1)?)))).unzip();
        let read = |file: &PathBuf| {
            std::fs::read_to_string(file).with_context(|| format!("--token-file {}", file.display()))
        };
        let token = args.token_file.as_ref().map(read).transpose()?.map(|token| token.trim().to_owned());
        let admin = Admin::new(admin, token)?;
        let mut regions = Vec::new();
        let mut first = None;
        for (number, state) in admin.states().await.into_iter().enumerate() {
            let state = state.with_context(|| {
                format!(
                    "--attach: {} does not answer as a region's second URL, its admin listener",
                    admin.url(number)
                )
            })?;
            regions.push(state.region.clone());
            first.get_or_insert(state);
        }
        let state = first.context("--attach names no region")?;
        let all = members(&state);
        let yaml = admin.policies(0).await?;
        let policies = config::policies::parse(Path::new("policies"), &yaml, None)?;
        let target = |http: String| Target { http, grpc: None };
        let mut cluster = Self {
            name: state.cluster,
            admin,
            targets: http.into_iter().map(target).collect(),
            regions,
            members: all,
            version: state.policies_version,
            business: (args.application || !files.flags().is_empty())
                .then(|| business(files, &policies))
                .transpose()?,
            policies,
            loads: Vec::new(),
        };
        for text in &args.bucket {
            let (mut load, first) = (cluster.load(text, args)?, (&cluster.admin, &*cluster.targets[0].http));
            terms::read(&mut load, &cluster.policies, first)
                .await
                .with_context(|| format!("--bucket {text}"))?;
            cluster.loads.push(load);
        }
        ensure!(
            !cluster.loads.is_empty() || cluster.business.is_some(),
            "--attach needs --application, or a --bucket to ask for, such as `--bucket {}`",
            cluster.example()
        );
        Ok(cluster)
    }

    fn load(&self, text: &str, args: &Attach) -> anyhow::Result<Load> {
        let wrong = || format!("--bucket {text}: write `policy:key=value,...`, such as `{}`", self.example());
        let (name, values) = text.split_once(':').with_context(wrong)?;
        let policy = self.policies.iter().find(|p| &*p.name == name);
        let policy = policy.with_context(|| format!("{}: the cluster has no policy `{name}`", wrong()))?;
        if let Some(quota) = self.policies.iter().find(|quota| quota.then.as_ref() == Some(&policy.name)) {
            bail!("--bucket {text}: it pays only once `{}` is used up; name that policy", quota.name);
        }
        let values: Vec<(&str, &str)> = values.split(',').filter_map(|pair| pair.split_once('=')).collect();
        let value = |key: &str| {
            values.iter().find(|(k, _)| *k == key).map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        };
        let bucket: Option<Vec<(String, String)>> = policy.matches.iter().map(|m| value(&m.key)).collect();
        let bucket = bucket.filter(|bucket| bucket.len() == values.len()).with_context(wrong)?;
        Ok(Load {
            policy: policy.name.to_string(),
            domain: policy.domain.to_string(),
            bucket,
            customers: Vec::new(),
            spent: Vec::new(),
            pace: vec![Pace::Open(args.rate); self.regions.len()],
            cost: args.cost,
            from: Duration::ZERO,
            to: args.duration,
            transport: Transport::Http,
        })
    }

    fn example(&self) -> String {
        let Some(policy) = self.policies.iter().find(|p| p.divide(&self.members).is_some()) else {
            return "policy:key=value".into();
        };
        let keys: Vec<String> = policy.matches.iter().map(|m| format!("{}=test", m.key)).collect();
        format!("{}:{}", policy.name, keys.join(","))
    }

    /// The attached regions come first. Each run's customers have new names.
    fn setting(&self, business: &Business, seed: u64, length: Duration) -> Setting {
        let attached = self.regions.iter().map(|name| RegionName::from(name.as_str()));
        let others =
            self.members.iter().filter(|member| !self.regions.iter().any(|name| **name == ***member));
        Setting {
            regions: attached.chain(others.cloned()).collect(),
            called: self.regions.len(),
            terms: business.terms.clone(),
            prefix: format!("chaos-{:08x}-", rand::random::<u32>()),
            is_fresh: false,
            length: Micros::from_duration(length),
            requests_max: REQUESTS_MAX,
            load_percent: 100,
            seed,
        }
    }

    /// Records a history, and then removes the application's customers.
    async fn run(self, seed: u64, args: &Attach, progress: &Progress) -> anyhow::Result<History> {
        let http = Http::new(
            self.targets.iter().map(|target| vec![target.http.clone()]).collect(),
            self.admin.clone(),
        )?;
        let start =
            |own: &Business| Application::new(&http, &own.offer, self.setting(own, seed, args.duration));
        let application = self.business.as_ref().map(start);
        let names = Vec::from_iter(application.iter().flat_map(Application::registered));
        let history = tokio::select! {
            history = self.record(seed, args, application, progress) => history,
            stopped = stopped() => stopped.and(Err(anyhow!("the run was stopped, and has no verdict"))),
        };
        for name in names {
            let remove = (Method::DELETE, &["customers", &name][..]);
            if let Err(why) = self.admin.change(0, remove, &[], &().into()).await {
                eprintln!("warning: the customer {name} is still registered: {why:#}");
            }
        }
        history
    }

    async fn record(
        &self,
        seed: u64,
        args: &Attach,
        application: Option<Application<'_, Http>>,
        progress: &Progress,
    ) -> anyhow::Result<History> {
        let regions: Vec<RegionName> = self.regions.iter().map(|name| name.as_str().into()).collect();
        let initial = ClusterConfig { policies: &self.policies, members: &self.members };
        for load in &self.loads {
            versions::version(initial, load, &regions, Micros::ZERO)
                .with_context(|| format!("{} has no limit", load.limit_name()))?;
        }
        if let Some(application) = &application {
            application.open().await?;
        }
        let mut recording = Recording::start(&self.admin, &regions, initial, &self.loads);
        let marks = Arc::new(Marks::new(Arc::clone(&recording.recorder), regions.len()));
        marks.listen(&mut recording.background)?;
        let changes: Arc<Mutex<Vec<ConfigChange>>> = Arc::default();
        recording.background.spawn(watch_policies(
            self.admin.clone(),
            self.version,
            Arc::clone(&recording.recorder),
            Arc::clone(&changes),
        ));
        let shown = Arc::clone(&marks);
        recording.show_progress(progress, Box::new(move || shown.open()));

        let called = Vec::from_iter(0..regions.len());
        recording.send(self.targets.clone(), seed, application.as_ref(), &called).await?;
        tokio::time::sleep_until(recording.began + args.duration).await;
        let end = recording.stop().await;
        progress.finish();

        let (changes, faults) = (lock(&changes).clone(), marks.take());
        let mut notes = Vec::from_iter((!self.loads.is_empty()).then(|| {
            "Nobody else may have used these buckets: what others were admitted is not seen here.".to_owned()
        }));
        let ledger = match application {
            Some(application) if changes.is_empty() => {
                Some(application.close(recording.began, faults.clone(), false).await?)
            }
            Some(_) => {
                notes.push(
                    "The policies have changed during the run, so the application is not judged.".into(),
                );
                None
            }
            None => None,
        };
        let buckets = args.bucket.iter().map(|bucket| format!("--bucket '{bucket}'"));
        let buckets = Vec::from_iter(buckets.chain(args.application.then(|| "--application".into())));
        let replay = format!(
            "quorate-chaos cluster --attach {} {} --rate {} --cost {} --duration {}s",
            args.attach.join(","),
            buckets.join(" "),
            args.rate,
            args.cost,
            args.duration.as_secs(),
        );
        Ok(History {
            run: RunInfo {
                title: format!("attached to cluster {}", self.name),
                about:
                    "Load against a cluster that existed already; faults are those that its operator noted."
                        .to_owned(),
                replay,
            },
            notes,
            ledger,
            ..recording.into_history(end, faults, &changes)
        })
    }
}

/// Unless `--policy` asks for it, the application spends nothing that belongs to the cluster's own callers.
fn business(files: &Files, policies: &[Policy]) -> anyhow::Result<Business> {
    let mut business = files.business(policies)?;
    if files.policy.is_empty() {
        business.offer.spare_strangers()?;
    }
    for policy in business.offer.of_strangers() {
        eprintln!("warning: the requests spend what others have under `{policy}`; Ctrl-C stops them");
    }
    Ok(business)
}

/// The cluster's members. The division of a token bucket does not depend on their order.
fn members(state: &DaemonState) -> Vec<RegionName> {
    let names = state.raft.voters.iter().chain(&state.raft.learners);
    names.map(|name| name.as_str().into()).collect()
}

/// Records the operator's policy changes. A change counts as sent at the last poll that did not show it.
async fn watch_policies(
    admin: Admin,
    first: u64,
    recorder: Arc<Recorder>,
    changes: Arc<Mutex<Vec<ConfigChange>>>,
) {
    let mut version = first;
    loop {
        let before = recorder.now();
        tokio::time::sleep(POLL_INTERVAL).await;
        let states = admin.states().await;
        let newest = states
            .iter()
            .enumerate()
            .filter_map(|(region, s)| Some((s.as_ref().ok()?.policies_version, region)))
            .max();
        let Some((newest, region)) = newest else { continue };
        if newest > version
            && let Some(Ok(state)) = states.get(region)
            && let Ok(yaml) = admin.policies(region).await
            && let Ok(policies) = config::policies::parse(Path::new("policies"), &yaml, None)
        {
            version = newest;
            lock(&changes).push(ConfigChange {
                sent: before,
                settled: None,
                policies,
                members: members(state),
            });
        }
        let settled = states.iter().flatten().any(|s| s.policies_version == version && s.policies_settled);
        let mut changes = lock(&changes);
        if let Some(last) = changes.last_mut().filter(|last| settled && last.settled.is_none()) {
            last.settled = Some(recorder.now());
        }
    }
}
