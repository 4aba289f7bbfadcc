//! `quorate region`: lists, adds and removes the cluster's regions, and changes their Raft votes. A change
//! takes several steps, so the command repeats its request until the daemon says that it is done.

use super::client;
use super::out::EXIT_NO;
use anyhow::{Context as _, bail};
use quorate_quota::policy::STANDBY_SUFFIX;
use quorate_raft::VOTERS_MAX;
use quorate_server::state::{DaemonState, RegionState, RegionStep, RegionsState};
use serde_json::{Value, json};
use std::cell::Cell;
use std::process::ExitCode;
use std::time::Duration;
use tokio::time::Instant;

const STEP_INTERVAL: Duration = Duration::from_millis(500);

/// Show or change the cluster's regions and their votes. Every change can be interrupted and run again.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The subcommand
    #[command(subcommand)]
    pub action: Action,
    /// The admin listener and token
    #[command(flatten)]
    pub admin: client::AdminArgs,
    /// How long to wait for the change to complete, in seconds
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 180, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub timeout: u64,
    /// Print the result as JSON, and progress on standard error
    #[arg(long, global = true)]
    pub json: bool,
}

/// The subcommands.
#[derive(Debug, clap::Subcommand)]
pub enum Action {
    /// Print the regions of the cluster
    List,
    /// Add a region: it replicates the log, and gets a vote once it has caught up
    Add {
        /// The region's name
        name: String,
        /// The URL at which other regions reach its peer listener
        #[arg(long)]
        url: String,
        /// Add it without a vote
        #[arg(long)]
        learner: bool,
        /// Add it as a witness, which votes but has no share of any limit and serves no callers
        #[arg(long, conflicts_with = "learner")]
        witness: bool,
        /// Add the standby of a region, under the name REGION-standby and without a vote. Waits until it
        /// follows the log and sees the region's Redis
        #[arg(long, conflicts_with_all = ["learner", "witness"])]
        standby: bool,
    },
    /// Let the standby at --admin take its region over, where it cannot prove by itself that this is safe
    TakeOver {
        /// The region's name
        name: String,
        /// Promise that the region's member has stopped, and starts again only where it reaches the same
        /// Redis primary as the standby
        #[arg(long, required = true)]
        presume_stopped: bool,
    },
    /// Remove a region: its share of every limit goes to the others
    Remove {
        /// The region's name
        name: String,
        /// Do not wait for the region to acknowledge: promise that its member, replicas and standby
        /// have stopped and will never start again with their data
        #[arg(long)]
        presume_dead: bool,
    },
    /// Tell all regions a region's new peer URL, once its daemon answers there
    SetUrl {
        /// The region's name
        name: String,
        /// The URL at which other regions reach its peer listener
        #[arg(long)]
        url: String,
    },
    /// Give a learner a vote
    Promote {
        /// The region's name
        name: String,
    },
    /// Make a voter a learner; it stays in the cluster
    Demote {
        /// The region's name
        name: String,
    },
    /// Transfer leadership to a region
    TransferLeader {
        /// The region's name
        name: String,
    },
}

/// Runs the command.
///
/// # Errors
/// The daemon is unreachable, or the change does not complete in time.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let base = args.admin.endpoint.base()?;
    client::block_on(async {
        let admin = RegionsClient {
            http: args.admin.endpoint.http()?,
            url: format!("{base}/v1/regions"),
            access: args.admin.clone(),
            deadline: Instant::now() + Duration::from_secs(args.timeout),
            json: args.json,
            last_step: Cell::default(),
        };
        let done = match &args.action {
            Action::List => list(&admin, args.json).await,
            Action::Add { name, url, standby: true, .. } => add_standby(&admin, name, url).await,
            Action::TakeOver { name, .. } => admin
                .run_action(name, "take-over")
                .await
                .map(|_| admin.print_note(format_args!("the standby leases for {name}"))),
            Action::Add { name, url, learner, witness, .. } => {
                add(&admin, name, url, *learner, *witness).await
            }
            Action::Remove { name, presume_dead } => remove(&admin, name, *presume_dead).await,
            Action::SetUrl { name, url } => set_url(&admin, name, url).await,
            Action::Promote { name } => admin
                .run_action(name, "promote")
                .await
                .map(|step| admin.print_note(format_args!("{name} votes (node {})", step.node))),
            Action::Demote { name } => admin
                .run_action(name, "demote")
                .await
                .map(|step| admin.print_note(format_args!("{name} has no vote (node {})", step.node))),
            Action::TransferLeader { name } => {
                admin.run_action(name, "lead").await.map(|_| admin.print_note(format_args!("{name} leads")))
            }
        };
        match done {
            Ok(()) => {
                if let Some(step) = admin.last_step.take().filter(|_| args.json) {
                    outln!("{:#}", json!(step));
                }
                Ok(ExitCode::SUCCESS)
            }
            Err(error) => match error.downcast::<Refused>() {
                Ok(Refused(why)) => {
                    errln!("quorate: {why}");
                    Ok(ExitCode::from(EXIT_NO))
                }
                Err(error) => Err(error),
            },
        }
    })
}

/// The cluster refused the change: exit code 1.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Refused(String);

async fn list(admin: &RegionsClient, json: bool) -> anyhow::Result<()> {
    let (state, text) = admin.list().await?;
    if json {
        outln!("{text}");
        return Ok(());
    }
    outln!("{}", table(&state));
    Ok(())
}

async fn add(
    admin: &RegionsClient,
    name: &str,
    url: &str,
    learner: bool,
    witness: bool,
) -> anyhow::Result<()> {
    let mut body = json!({ "region": name, "url": url });
    if witness && let Some(body) = body.as_object_mut() {
        body.insert("witness".into(), true.into());
    }
    let step = admin.repeat_until_done(name, |a| client::with_json(a.http.post(&a.url), &body)).await?;
    admin.print_note(format_args!(
        "{name} follows the log as node {}; start its daemon, if it does not run yet",
        step.node
    ));
    let voters =
        admin.list().await?.0.regions.iter().filter(|r| r.role == "voter" && r.region != name).count();
    if learner || voters >= VOTERS_MAX {
        let why =
            if learner { "as you asked".to_owned() } else { format!("as {voters} regions vote already") };
        admin.print_note(format_args!("it has no vote, {why}; its part of every limit is the same"));
    } else {
        admin.run_action(name, "promote").await?;
        admin.print_note(format_args!("{name} votes"));
    }
    if witness {
        admin.print_note(format_args!("{name} is in: a witness, which has no part of any limit"));
        return Ok(());
    }
    admin.await_share(name).await?;
    admin.print_note(format_args!("{name} is in: it has its part of every limit"));
    admin.print_note(format_args!("its share of a `split` quota begins with that quota's next window"));
    Ok(())
}

async fn remove(admin: &RegionsClient, name: &str, presume_dead: bool) -> anyhow::Result<()> {
    let promise = if presume_dead { "?presume_dead=1" } else { "" };
    let url = format!("{}/{}{promise}", admin.url, client::segment(name));
    admin.repeat_until_done(name, |a| a.http.delete(&url)).await?;
    let next = match presume_dead {
        true => "delete its keys in Redis before any of its daemons starts again",
        false => "stop its member, replicas and standby, if they still run",
    };
    admin.print_note(format_args!("{name} is removed; {next}, and take it out of `cluster.regions`"));
    Ok(())
}

async fn add_standby(admin: &RegionsClient, name: &str, url: &str) -> anyhow::Result<()> {
    let region = name.strip_suffix(STANDBY_SUFFIX).unwrap_or_default();
    if !admin.list().await?.0.regions.iter().any(|known| known.region == region && !known.witness) {
        let why =
            format!("`{name}` is not a standby's name; write a region's name followed by `{STANDBY_SUFFIX}`");
        return Err(Refused(why).into());
    }
    let body = json!({ "region": name, "url": url, "witness": true });
    let step = admin.repeat_until_done(name, |a| client::with_json(a.http.post(&a.url), &body)).await?;
    let mut progress = ProgressPrinter::default();
    let state = loop {
        let state = admin.state().await?;
        let Some(why) = standby_problem(&state, name) else { break state };
        progress.print(name, &why);
        admin.pause(&why).await?;
    };
    admin.print_note(format_args!(
        "{name} follows the log as node {}, without a vote, and sees the Redis of {region}",
        step.node
    ));
    if state.regions.get(region).is_some_and(|region| region.said.replica_count == 0) {
        admin
            .print_note(format_args!("{region} has no replicas yet, and a standby serves no callers itself"));
    }
    Ok(())
}

/// Why the standby daemon `name` could not take over its region, according to one region's `state`. `None` if
/// it could.
fn standby_problem(state: &DaemonState, name: &str) -> Option<String> {
    let Some(standby) = state.regions.get(name).filter(|standby| standby.reachable) else {
        let why = state.peers.iter().find(|peer| peer.region == name).and_then(|peer| peer.why.as_deref());
        return Some(format!("it does not answer: {}", why.unwrap_or("start its daemon")));
    };
    match standby.age_ms {
        None => Some("it has not reported yet".into()),
        Some(_) => Some(standby.said.not_ready.join("; ")).filter(|why| !why.is_empty()),
    }
}

async fn set_url(admin: &RegionsClient, name: &str, url: &str) -> anyhow::Result<()> {
    let endpoint = format!("{}/{}/set-url", admin.url, client::segment(name));
    admin
        .repeat_until_done(name, |a| client::with_json(a.http.post(&endpoint), &json!({ "url": url })))
        .await?;
    admin.print_note(format_args!("{name} is at {url}; no other daemon needs a restart"));
    Ok(())
}

fn table(state: &RegionsState) -> String {
    let line = |r: &RegionState| {
        let reachable = if r.reachable { "reachable" } else { "UNREACHABLE" };
        let leads = if r.leads { ", leads" } else { "" };
        let leads = if r.witness { format!(", witness{leads}") } else { leads.to_owned() };
        let waits = r.waits_for.as_ref().map(|w| format!(", waits for {w}")).unwrap_or_default();
        let url = r.url.as_deref().unwrap_or("-");
        format!(
            "{:<16} {:<8} {:<8} node {:<4} {reachable}{leads}{waits}  {url}",
            r.region, r.standing, r.role, r.node
        )
    };
    state.regions.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// A client of `/v1/regions`.
struct RegionsClient {
    http: reqwest::Client,
    url: String,
    access: client::AdminArgs,
    deadline: Instant,
    json: bool,
    /// The daemon's answer to the last request that finished a change. `--json` prints it.
    last_step: Cell<Option<RegionStep>>,
}

impl RegionsClient {
    /// Prints a line for people: to standard error if standard output has JSON.
    fn print_note(&self, line: std::fmt::Arguments<'_>) {
        if self.json { errln!("{line}") } else { outln!("{line}") }
    }

    async fn list(&self) -> anyhow::Result<(RegionsState, String)> {
        let answer = self.access.get(&self.http, &self.url).await?;
        let status = answer.status();
        let text = answer.text().await.context("the answer broke off")?;
        if !status.is_success() {
            let why = client::detail(&text);
            bail!("{} answered {status}: {why}; give --admin a region's admin address", self.url);
        }
        Ok((serde_json::from_str(&text).context("the answer is not a list of regions")?, text))
    }

    async fn state(&self) -> anyhow::Result<DaemonState> {
        let admin = self.access.connect()?;
        Ok(admin.send(admin.request(reqwest::Method::GET, "state", &[])).await?.1)
    }

    async fn run_action(&self, name: &str, action: &str) -> anyhow::Result<RegionStep> {
        let url = format!("{}/{}/{action}", self.url, client::segment(name));
        self.repeat_until_done(name, |a| a.http.post(&url)).await
    }

    /// Repeats a request until the change is done, and prints its progress.
    async fn repeat_until_done(
        &self,
        name: &str,
        request: impl Fn(&Self) -> reqwest::RequestBuilder,
    ) -> anyhow::Result<RegionStep> {
        let mut progress = ProgressPrinter::default();
        loop {
            let why = match self.step(request(self)).await? {
                Ok(step) if step.done => {
                    self.last_step.set(Some(step.clone()));
                    return Ok(step);
                }
                Ok(step) => step.waits_for.unwrap_or_default(),
                Err(not_now) => not_now,
            };
            progress.print(name, &why);
            self.pause(&why).await?;
        }
    }

    /// Waits until a newly added region may use its share of the limits.
    async fn await_share(&self, name: &str) -> anyhow::Result<()> {
        let mut progress = ProgressPrinter::default();
        loop {
            let (state, _) = self.list().await?;
            let region = state.regions.into_iter().find(|region| region.region == name);
            let region = region.with_context(|| format!("{name} has been removed meanwhile"))?;
            let Some(why) = region.waits_for else { return Ok(()) };
            progress.print(name, &why);
            self.pause(&why).await?;
        }
    }

    async fn pause(&self, why: &str) -> anyhow::Result<()> {
        if Instant::now() + STEP_INTERVAL > self.deadline {
            bail!("timed out while waiting ({why}); repeat the command to continue");
        }
        tokio::time::sleep(STEP_INTERVAL).await;
        Ok(())
    }

    /// Requests the next step of a region change. The inner error is a transient failure, worth a retry.
    async fn step(&self, request: reqwest::RequestBuilder) -> anyhow::Result<Result<RegionStep, String>> {
        let answer = match self.access.authorize(request)?.send().await {
            Err(late) if late.is_timeout() => return Ok(Err(client::root_cause(&late))),
            answer => answer,
        };
        let answer = answer.map_err(|e| client::no_answer(&self.url, &e))?;
        let status = answer.status();
        let body = answer.text().await.context("the answer broke off")?;
        if status.is_success() {
            return Ok(Ok(
                serde_json::from_str(&body).context("the answer is not the result of a region change")?
            ));
        }
        let problem: Value = serde_json::from_str(&body).unwrap_or_default();
        let text = |value: &Value| value.get("detail").and_then(Value::as_str).map(str::to_owned);
        let first = problem.pointer("/errors/0").and_then(text);
        let why = first.or_else(|| text(&problem)).unwrap_or(body);
        // Steps are idempotent, so a retry is safe even if the outcome is unknown.
        if status.is_server_error() { Ok(Err(why)) } else { Err(Refused(why).into()) }
    }
}

/// Prints the reason for a wait when it changes, ignoring digits such as a countdown.
#[derive(Default)]
struct ProgressPrinter(String);

impl ProgressPrinter {
    fn print(&mut self, name: &str, why: &str) {
        let gist: String = why.chars().filter(|c| !c.is_ascii_digit()).collect();
        if self.0 != gist {
            errln!("{name}: waiting ({why})");
            self.0 = gist;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_shows_roles_and_pending_changes() {
        let region = |region: &str, role: &str, waits_for: Option<&str>| RegionState {
            region: region.into(),
            node: 4,
            url: Some("https://a:8082".into()),
            standing: "in".into(),
            role: role.into(),
            witness: false,
            leads: role == "voter",
            reachable: waits_for.is_none(),
            waits_for: waits_for.map(Into::into),
        };
        let regions = vec![
            region("us-east", "voter", None),
            region("ca-west", "learner", Some("us-east to acknowledge")),
        ];
        let text = table(&RegionsState { region: "us-east".into(), regions });
        assert_eq!(
            text.lines().collect::<Vec<_>>(),
            [
                "us-east          in       voter    node 4    reachable, leads  https://a:8082",
                "ca-west          in       learner  node 4    UNREACHABLE, waits for us-east to acknowledge  https://a:8082",
            ]
        );
    }
}
