//! A client for the daemons' admin API.

use crate::workload::{Load, client};
use anyhow::{Context as _, bail};
use quorate_server::admin::BATCH_MAX;
use quorate_server::state::{
    AppliedPolicies, BucketView, CustomerState, DaemonState, RegionStep, RegionsState, UsagePage,
};
use reqwest::{Method, StatusCode, Url};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::time::Duration;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than other calls, because the daemon answers a policy change only once it is committed.
const APPLY_TIMEOUT: Duration = Duration::from_secs(12);

/// A client for the admin listeners of all regions.
#[derive(Clone, Debug)]
pub struct Admin {
    http: reqwest::Client,
    /// Base URLs, by region.
    urls: Vec<String>,
    token: Option<String>,
}

impl Admin {
    pub fn new(urls: Vec<String>, token: Option<String>) -> anyhow::Result<Self> {
        Ok(Self { http: client(ANSWER_TIMEOUT)?, urls, token })
    }

    #[must_use]
    pub fn regions(&self) -> usize {
        self.urls.len()
    }

    #[must_use]
    pub fn url(&self, region: usize) -> &str {
        self.urls.get(region).map(String::as_str).unwrap_or_default()
    }

    /// The client of only these regions, in this order.
    #[must_use]
    pub fn of(&self, regions: &[usize]) -> Self {
        Self { urls: regions.iter().map(|region| self.url(*region).to_owned()).collect(), ..self.clone() }
    }

    /// Checks `/readyz`. The error says why the region is not ready.
    pub async fn ready(&self, region: usize) -> anyhow::Result<()> {
        let answer = self.http.get(format!("{}/readyz", self.url(region))).send().await?;
        let (ready, text) = (answer.status().is_success(), answer.text().await?);
        if ready { Ok(()) } else { bail!("{text}") }
    }

    pub async fn state(&self, region: usize) -> anyhow::Result<DaemonState> {
        self.get(region, "/v1/state", &[]).await
    }

    /// Fetches the states of all regions concurrently.
    pub async fn states(&self) -> Vec<anyhow::Result<DaemonState>> {
        futures::future::join_all((0..self.urls.len()).map(|region| self.state(region))).await
    }

    /// The region that claims to lead in the highest term.
    pub async fn leader(&self) -> Option<usize> {
        let states = self.states().await;
        let leads = states.iter().enumerate().filter_map(|(region, state)| {
            let state = state.as_ref().ok().filter(|s| s.raft.role == "leader")?;
            Some((state.raft.term, region))
        });
        leads.max().map(|(_, region)| region)
    }

    /// One region's view of the bucket that `load` uses.
    pub async fn bucket(&self, region: usize, load: &Load) -> anyhow::Result<BucketView> {
        self.get(region, &format!("/v1/buckets/{}", load.policy), &load.bucket).await
    }

    /// The policies in force, as YAML.
    pub async fn policies(&self, region: usize) -> anyhow::Result<String> {
        successful(self.request(region, (Method::GET, &["policies"]), &[])?.send().await?).await
    }

    pub async fn snapshot(&self, region: usize) -> anyhow::Result<Vec<u8>> {
        let answer = self.request(region, (Method::GET, &["snapshot"]), &[])?.send().await?;
        Ok(answer.error_for_status()?.bytes().await?.into())
    }

    /// A page of `GET /v1/usage`, which may be long.
    pub async fn usage(&self, region: usize, query: &[(String, String)]) -> anyhow::Result<UsagePage> {
        let answer = self.request(region, (Method::GET, &["usage"]), query)?.send().await?;
        Ok(serde_json::from_str(&successful(answer).await?)?)
    }

    /// Replaces the policies. After a timeout the change may still have been committed.
    pub async fn apply(&self, region: usize, yaml: &str) -> anyhow::Result<AppliedPolicies> {
        let mut request = self
            .http
            .put(format!("{}/v1/policies?max_at_stake=any", self.url(region)))
            .timeout(APPLY_TIMEOUT);
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        let answer = request.header("content-type", "application/yaml").body(yaml.to_owned()).send().await?;
        let (status, text) = (answer.status(), answer.text().await?);
        if !status.is_success() {
            bail!("PUT /v1/policies: {status}: {text}");
        }
        serde_json::from_str(&text).context("PUT /v1/policies: not the answer that was expected")
    }

    /// Registers customers through every region, because only the one that answers surely goes by them.
    pub async fn register(&self, regions: usize, customers: &[Value]) -> anyhow::Result<()> {
        for (region, batch) in
            (0..regions).flat_map(|region| customers.chunks(BATCH_MAX).map(move |batch| (region, batch)))
        {
            let request = self.http.post(format!("{}/v1/customers", self.url(region))).timeout(APPLY_TIMEOUT);
            let request = self.token.iter().fold(request, reqwest::RequestBuilder::bearer_auth);
            let body = serde_json::json!({ "customers": batch }).to_string();
            let answer = request.header("content-type", "application/json").body(body).send().await?;
            if !answer.status().is_success() {
                bail!("POST /v1/customers: {}: {}", answer.status(), answer.text().await?);
            }
        }
        Ok(())
    }

    /// `None` for a name that is not registered.
    pub async fn customer(&self, name: &str) -> anyhow::Result<Option<CustomerState>> {
        let answer = self.request(0, (Method::GET, &["customers", name]), &[])?.send().await?;
        if answer.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        Ok(Some(serde_json::from_str(&successful(answer).await?)?))
    }

    /// Sends a change to this path below `/v1`.
    pub async fn change(
        &self,
        region: usize,
        to: (Method, &[&str]),
        query: &[(String, String)],
        body: &Value,
    ) -> anyhow::Result<()> {
        let request = self.request(region, to, query)?.header("content-type", "application/json");
        successful(request.body(body.to_string()).send().await?).await.map(drop)
    }

    fn request(
        &self,
        region: usize,
        (method, path): (Method, &[&str]),
        query: &[(String, String)],
    ) -> anyhow::Result<reqwest::RequestBuilder> {
        let mut url = Url::parse(&format!("{}/v1", self.url(region)))?;
        url.path_segments_mut().ok().context("the admin URL has no path")?.extend(path);
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        let request = self.http.request(method, url).timeout(APPLY_TIMEOUT);
        Ok(self.token.iter().fold(request, reqwest::RequestBuilder::bearer_auth))
    }

    /// Takes one step of `promote` or `demote` through `region`.
    pub async fn change_region(&self, region: usize, name: &str, action: &str) -> anyhow::Result<RegionStep> {
        let url = format!("{}/v1/regions/{name}/{action}", self.url(region));
        self.step(self.http.post(url)).await
    }

    /// Takes one step of adding `name` through `region`.
    pub async fn add_region(&self, region: usize, name: &str, url: &str) -> anyhow::Result<RegionStep> {
        let body = serde_json::json!({ "region": name, "url": url }).to_string();
        let request = self.http.post(format!("{}/v1/regions", self.url(region)));
        self.step(request.header("content-type", "application/json").body(body)).await
    }

    /// Takes one step of removing `name` through `region`.
    pub async fn remove_region(&self, region: usize, name: &str) -> anyhow::Result<RegionStep> {
        self.step(self.http.delete(format!("{}/v1/regions/{name}", self.url(region)))).await
    }

    pub async fn members(&self, region: usize) -> anyhow::Result<RegionsState> {
        self.get(region, "/v1/regions", &[]).await
    }

    async fn step(&self, request: reqwest::RequestBuilder) -> anyhow::Result<RegionStep> {
        let request = self.token.iter().fold(request, reqwest::RequestBuilder::bearer_auth);
        let answer = request.timeout(APPLY_TIMEOUT).send().await?.error_for_status()?;
        Ok(serde_json::from_str(&answer.text().await?)?)
    }

    pub async fn get<T: DeserializeOwned>(
        &self,
        region: usize,
        path: &str,
        query: &[(String, String)],
    ) -> anyhow::Result<T> {
        let mut url = Url::parse(&format!("{}{path}", self.url(region)))?;
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        let request = self.token.iter().fold(self.http.get(url), reqwest::RequestBuilder::bearer_auth);
        Ok(serde_json::from_str(&successful(request.send().await?).await?)?)
    }
}

/// The body of an answer, which is the error unless the request has succeeded.
async fn successful(answer: reqwest::Response) -> anyhow::Result<String> {
    let (status, path) = (answer.status(), answer.url().path().to_owned());
    let text = answer.text().await?;
    match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            bail!("{path}: {status}; give the admin token in --token-file")
        }
        _ if status.is_success() => Ok(text),
        _ => bail!("{path}: {status}: {text}"),
    }
}
