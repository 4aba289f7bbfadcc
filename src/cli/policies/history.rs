//! `quorate policies history`: lists the past changes of the policies. Also fetches earlier versions for
//! `quorate policies show`.

use super::change::names;
use crate::cli::client;
use anyhow::{Context as _, bail};
use quorate_logging::text::printable;
use quorate_server::state::{HistoryEntry, PolicyHistory, PolicyVersion};
use serde::de::DeserializeOwned;
use serde_json::json;

/// Prints all recorded changes, or the one that created `version` in full.
pub async fn print(admin: &client::AdminArgs, version: Option<u64>, json: bool) -> anyhow::Result<()> {
    let all: PolicyHistory = get(admin, "").await?;
    let Some(version) = version else {
        if json {
            outln!("{:#}", json!(all));
            return Ok(());
        }
        all.history.iter().for_each(|entry| outln!("{}", describe(entry)));
        match all.oldest_version {
            Some(oldest) => {
                outln!("version {} is in force; a rollback can go back to version {oldest}", all.version)
            }
            None => outln!("the history begins once every region is upgraded and reachable"),
        }
        return Ok(());
    };
    let details = fetch(admin, version).await?;
    if json {
        outln!("{:#}", json!(details));
        return Ok(());
    }
    match all.history.iter().find(|entry| entry.version == version) {
        Some(entry) => outln!("{}", describe(entry)),
        None => outln!("version {version} starts the history, or changed only the regions"),
    }
    for change in &details.changes {
        change.before.iter().for_each(|old| outln!("- {}", printable(old)));
        change.after.iter().for_each(|new| outln!("+ {}", printable(new)));
    }
    Ok(())
}

pub async fn fetch(admin: &client::AdminArgs, version: u64) -> anyhow::Result<PolicyVersion> {
    get(admin, &format!("/{version}")).await
}

async fn get<T: DeserializeOwned>(admin: &client::AdminArgs, path: &str) -> anyhow::Result<T> {
    let url = format!("{}/v1/policies/history{path}", admin.endpoint.base()?);
    let answer = admin.authorize(admin.endpoint.http()?.get(&url))?.send().await;
    let answer = answer.map_err(|error| client::no_answer(&url, &error))?;
    let status = answer.status();
    let text = answer.text().await.context("the answer broke off")?;
    if !status.is_success() {
        let hint = if path.is_empty() { "; give --admin an upgraded region's admin address" } else { "" };
        bail!("{url} answered {status}: {}{hint}", client::detail(&text));
    }
    serde_json::from_str(&text).with_context(|| format!("{url}: the answer is not a policy history"))
}

fn describe(entry: &HistoryEntry) -> String {
    let HistoryEntry { version, at, by, region, reason, restores, added, changed, removed } = entry;
    let mut lines = vec![match at {
        Some(at) => format!("version {version}  {at}  by {by} via {region}"),
        None => format!("version {version}"),
    }];
    lines.extend((!reason.is_empty()).then(|| format!("  reason: {reason}")));
    lines.extend(restores.map(|old| format!("  rollback to version {old}")));
    for (kind, policies) in [("new", added), ("changed", changed), ("removed", removed)] {
        lines.extend(names(policies).map(|names| format!("  {kind}: {names}")));
    }
    lines.iter().map(|line| printable(line)).collect::<Vec<_>>().join("\n")
}
