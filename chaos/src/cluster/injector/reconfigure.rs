//! Changes policies and members as an operator would, and records when each change settles.

use crate::cluster::sync::lock;
use crate::cluster::testbed::Testbed;
use crate::cluster::versions::ConfigChange;
use crate::workload::Recorder;
use anyhow::{Context as _, bail};
use quorate_config::print;
use quorate_quota::policy::Policy;
use quorate_server::state::DaemonState;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a region may take to join or leave.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct Reconfigurer {
    testbed: Arc<Testbed>,
    recorder: Arc<Recorder>,
    /// The policies that were sent last.
    policies: Mutex<Vec<Policy>>,
    changes: Mutex<Vec<ConfigChange>>,
}

impl Reconfigurer {
    pub fn new(testbed: Arc<Testbed>, recorder: Arc<Recorder>, policies: Vec<Policy>) -> Self {
        Self { testbed, recorder, policies: Mutex::new(policies), changes: Mutex::default() }
    }

    #[must_use]
    pub fn changes(&self) -> Vec<ConfigChange> {
        lock(&self.changes).clone()
    }

    /// Replaces the policies through `region`, and waits until the change has settled.
    pub async fn apply(&self, region: usize, policies: &[Policy]) -> anyhow::Result<()> {
        *lock(&self.policies) = policies.to_vec();
        let change = self.record_change(self.testbed.members());
        let version = self.testbed.admin.apply(region, &print::policies(policies)).await?.version;
        self.settle(change, version).await;
        Ok(())
    }

    /// Starts a region, adds it to the cluster and waits until the change has settled.
    pub async fn add_region(&self, region: usize) -> anyhow::Result<()> {
        let leader = self.testbed.leader().await?;
        let mut members = self.testbed.members();
        members.insert(region);
        let change = self.record_change(members);
        // A member has only one address, so all regions reach the new one through the leader's proxy.
        let url = self.testbed.network.peer_url(leader, region);
        self.testbed.start_site(region).await?;
        self.quorate(&["region", "add", self.testbed.name(region), "--url", &url], leader).await?;
        self.testbed.set_member(region, true);
        self.testbed.ready(region).await?;
        self.settle(change, self.version().await).await;
        Ok(())
    }

    /// Removes a region, waits until the change has settled and stops its daemon.
    pub async fn remove_region(&self, region: usize) -> anyhow::Result<()> {
        let mut members = self.testbed.members();
        members.remove(&region);
        let through = *members.first().context("the last region cannot leave")?;
        let change = self.record_change(members);
        self.quorate(&["region", "remove", self.testbed.name(region)], through).await?;
        self.testbed.set_member(region, false);
        self.settle(change, self.version().await).await;
        self.testbed.site(region)?.daemon.lock().await.stop().await?;
        Ok(())
    }

    /// Records that a change is being sent, and returns its index.
    pub fn record_change(&self, members: BTreeSet<usize>) -> usize {
        let serving =
            members.iter().map(|member| &self.testbed.sites[*member]).filter(|site| !site.is_witness);
        let members = serving.map(|site| site.name.as_str().into()).collect();
        let policies = lock(&self.policies).clone();
        let mut changes = lock(&self.changes);
        changes.push(ConfigChange { sent: self.recorder.now(), settled: None, policies, members });
        changes.len() - 1
    }

    /// Waits until this policy version has settled, and records when.
    pub async fn settle(&self, change: usize, version: u64) {
        let end = Instant::now() + SETTLE_TIMEOUT;
        while Instant::now() < end {
            let states = self.testbed.admin.states().await;
            // Any replica will do, because the acknowledgements are in the log.
            let settled = |s: &DaemonState| s.policies_version >= version && s.policies_settled;
            if states.iter().flatten().any(settled) {
                if let Some(change) = lock(&self.changes).get_mut(change) {
                    change.settled = Some(self.recorder.now());
                }
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The newest version of the policies that any region knows.
    pub async fn version(&self) -> u64 {
        self.testbed.admin.states().await.iter().flatten().map(|s| s.policies_version).max().unwrap_or(0)
    }

    /// Runs a `quorate` command against a region's admin listener.
    async fn quorate(&self, args: &[&str], region: usize) -> anyhow::Result<()> {
        let binary = self.testbed.site(region)?.daemon.lock().await.settings.binary.clone();
        let mut command = tokio::process::Command::new(binary);
        if let Some(token) = self.testbed.network.token_file() {
            command.env("QUORATE_TOKEN_FILE", token);
        }
        command
            .args(args)
            .args(["--admin", self.testbed.admin.url(region)])
            .stdin(std::process::Stdio::null());
        let output = tokio::time::timeout(MEMBERSHIP_TIMEOUT, command.kill_on_drop(true).output()).await;
        let output = output
            .with_context(|| format!("quorate {args:?} does not end within {MEMBERSHIP_TIMEOUT:?}"))??;
        if !output.status.success() {
            bail!("quorate {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(())
    }
}
