//! `quorate policies apply` and `quorate policies rollback`. Both may need the operator to accept *money at
//! stake*: credit or quota of customers that the change voids, gives away or charges twice.

use crate::cli::client;
use crate::cli::out::{EXIT_ERROR, EXIT_NO};
use anyhow::{Context as _, bail};
use quorate_server::state::{AppliedPolicies, MoneyState};
use reqwest::StatusCode;
use serde_json::Value;
use std::path::Path;
use std::process::ExitCode;

/// The most policy names printed per kind of change.
const NAMES_MAX: usize = 10;

/// The flags of a policy change.
#[derive(Clone, Debug, clap::Args)]
pub struct ChangeArgs {
    /// Why, for the history
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Who, for the history [default: your user name]
    #[arg(long, value_name = "NAME")]
    by: Option<String>,
    /// Refuse unless this version is in force
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
    /// Refuse to remove more than this many policies
    #[arg(long, value_name = "COUNT")]
    max_removals: Option<usize>,
    /// Accept that up to this many tokens of customers are voided, given away or charged twice. 0 refuses
    /// every such change, and any lower limit of a registered customer, even with --yes
    #[arg(long, value_name = "TOKENS")]
    max_at_stake: Option<u64>,
    /// Accept any money at stake, and do not ask a terminal before removing many policies
    #[arg(long)]
    yes: bool,
    /// Check and print the changes without applying them
    #[arg(long)]
    dry_run: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Where the new policies come from.
pub enum PolicySource<'a> {
    /// A file's name and text.
    File(&'a Path, String),
    Version(u64),
}

pub async fn run(
    admin: &client::AdminArgs,
    target: &PolicySource<'_>,
    args: &ChangeArgs,
) -> anyhow::Result<ExitCode> {
    let (mut args, mut accepted) = (args.clone(), None);
    let asks = !(args.yes || args.dry_run) && client::is_interactive();
    if asks || args.yes || args.max_removals.is_some() || args.max_at_stake.is_some() {
        let plan = match send(admin, target, &ChangeArgs { dry_run: true, ..args.clone() }, None).await? {
            Ok(plan) => plan,
            Err(code) => return Ok(code),
        };
        let removed = plan.changes.iter().filter(|change| change.after.is_none()).count();
        if let Some(most) = args.max_removals.filter(|most| removed > *most) {
            errln!("quorate: --max-removals {most}: this removes {removed}; it {}", summary(&plan));
            return Ok(ExitCode::from(EXIT_NO));
        }
        if let Some(most) = args.max_at_stake.filter(|most| MoneyState::exceed(&plan.money, *most)) {
            plan.money.iter().for_each(|item| errln!("quorate: --max-at-stake {most}: {}", item.text));
            return Ok(ExitCode::from(EXIT_NO));
        }
        if asks && (plan.large_removal.is_some() || !plan.money.is_empty()) && !confirm(&plan)? {
            errln!("quorate: nothing was changed");
            return Ok(ExitCode::from(EXIT_NO));
        }
        // The operator's approval covers only the change from the version that the dry run compared with.
        args.if_version = Some(plan.version.saturating_sub(1));
        let any = (asks || args.yes).then(|| "any".to_owned());
        accepted = args.max_at_stake.map(|most| most.to_string()).or(any).filter(|_| !plan.money.is_empty());
    }
    let done = match send(admin, target, &args, accepted.as_deref()).await? {
        Ok(done) => done,
        Err(code) => return Ok(code),
    };
    outln!("{}", if args.json { serde_json::to_string(&done)? } else { summary(&done) });
    if done.dry_run && !args.json {
        effects(&done).iter().for_each(|line| outln!("{line}"));
    }
    warn(&done);
    Ok(ExitCode::SUCCESS)
}

/// Asks by a dry run what a policy file would do.
pub async fn preview(admin: &client::AdminArgs, text: String) -> anyhow::Result<AppliedPolicies> {
    let url = format!("{}/v1/policies", admin.endpoint.base()?);
    let request = admin.endpoint.http()?.put(format!("{url}?dry_run=true"));
    let request = admin.authorize(request.header("content-type", "application/yaml").body(text))?;
    let answer = request.send().await.map_err(|e| client::no_answer(&url, &e))?;
    let status = answer.status();
    let body = answer.text().await.context("the answer broke off")?;
    if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        bail!("{}; give --token-file the file with the admin token", client::detail(&body));
    } else if !status.is_success() {
        bail!("a dry run was refused: {}", client::detail(&body));
    }
    serde_json::from_str(&body).context("the answer is not JSON")
}

fn confirm(plan: &AppliedPolicies) -> anyhow::Result<bool> {
    errln!("{}", summary(plan));
    effects(plan).iter().for_each(|line| errln!("{line}"));
    warn(plan);
    errln!("Apply this in every region? [y/N]");
    client::is_confirmed()
}

fn warn(change: &AppliedPolicies) {
    let undo = format!("; to undo it: quorate policies rollback {}", change.version.saturating_sub(1));
    let money = (!change.money.is_empty()).then_some(match change.dry_run {
        true => "this changes what customers pay for, so a script needs --yes or --max-at-stake",
        false => "this changes what customers pay for",
    });
    for warning in change.large_removal.as_deref().into_iter().chain(money) {
        errln!("warning: {warning}{}", if change.dry_run { "" } else { &undo });
    }
    // The command has already warned of similar plan names, with their line numbers.
    let not_yet_printed =
        change.warnings.iter().filter(|warning| !warning.ends_with(quorate_config::warnings::PLANS_HINT));
    not_yet_printed.for_each(|warning| errln!("warning: {warning}"));
}

/// Sends the policy change. `accepted` is the most money at stake that the operator has accepted. If the
/// daemon refuses, prints why and returns the exit code.
async fn send(
    admin: &client::AdminArgs,
    target: &PolicySource<'_>,
    args: &ChangeArgs,
    accepted: Option<&str>,
) -> anyhow::Result<Result<AppliedPolicies, ExitCode>> {
    let (http, url) = (admin.endpoint.http()?, format!("{}/v1/policies", admin.endpoint.base()?));
    let mut query = format!("dry_run={}", args.dry_run);
    query.extend(args.reason.iter().map(|reason| format!("&reason={}", client::segment(reason))));
    query.extend(accepted.map(|most| format!("&max_at_stake={most}")));
    let (name, mut request) = match target {
        PolicySource::File(name, text) => {
            let request = http.put(format!("{url}?{query}")).header("content-type", "application/yaml");
            (*name, request.body(text.clone()))
        }
        PolicySource::Version(version) => {
            (Path::new("quorate"), http.post(format!("{url}/rollback/{version}?{query}")))
        }
    };
    if let Some(version) = args.if_version {
        request = request.header("if-match", format!("\"{version}\""));
    }
    let answer = admin.authorize(client::with_operator(request, args.by.as_deref()))?.send().await;
    let answer = answer.map_err(|e| client::no_answer(&url, &e))?;
    let status = answer.status();
    let body = answer.text().await.context("the answer broke off")?;
    if status.is_success() {
        return Ok(Ok(serde_json::from_str(&body).context("the answer is not JSON")?));
    }
    if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        bail!(
            "{url} answered {status}: {}; give --token-file the file with the admin token",
            client::detail(&body)
        );
    }
    for line in refusals(name, &body) {
        errln!("{line}");
    }
    Ok(Err(ExitCode::from(if status.is_client_error() { EXIT_NO } else { EXIT_ERROR })))
}

/// Joins the first few policy names, and says how many more there are. `None` if there are none.
pub fn names(all: &[String]) -> Option<String> {
    let first = all.chunks(NAMES_MAX).next()?.join(", ");
    Some(if all.len() > NAMES_MAX { format!("{first} and {} more", all.len() - NAMES_MAX) } else { first })
}

/// Summarizes the new version and its changes, so that an operator notices an accidental removal.
fn summary(done: &AppliedPolicies) -> String {
    if done.unchanged {
        return match done.dry_run {
            true => format!("would stay version {}; nothing is different", done.version.saturating_sub(1)),
            false => format!(
                "policies are in force: version {}; nothing is different, so nothing was changed",
                done.version
            ),
        };
    }
    let mut line = if done.dry_run { "would become" } else { "policies are in force:" }.to_owned();
    line.push_str(&format!(" version {}", done.version));
    let kinds = [("new", false, true), ("changed", true, true), ("removed", true, false)];
    for (kind, before, after) in kinds {
        let changes = done.changes.iter();
        let alike = changes.filter(|c| (c.before.is_some(), c.after.is_some()) == (before, after));
        let alike: Vec<String> = alike.map(|change| change.name.clone()).collect();
        line.extend(names(&alike).map(|names| format!("; {kind}: {names}")));
    }
    if done.changes.is_empty() {
        line.push_str("; nothing is different");
    }
    line
}

/// For each policy of a dry run: its former and its new limit, and whom the new limit would deny.
pub fn effects(plan: &AppliedPolicies) -> Vec<String> {
    let mut lines = Vec::new();
    for change in &plan.changes {
        let limits = match (&change.limit_before, &change.limit_after) {
            (Some(before), Some(after)) if before == after => format!("stays {before}"),
            (Some(before), Some(after)) => format!("{before} -> {after}"),
            (None, Some(after)) => format!("no limit -> {after}"),
            (Some(before), None) => format!("{before} -> no limit"),
            (None, None) => continue,
        };
        lines.push(format!("  {}: {limits}", change.name));
        lines.extend(change.impact.iter().map(|impact| format!("    {}", impact.text)));
    }
    lines
}

/// The daemon's reasons for refusing a file, one per line.
fn refusals(file: &Path, body: &str) -> Vec<String> {
    let problem: Value = serde_json::from_str(body).unwrap_or_default();
    let text = |value: &Value| value.get("detail").and_then(Value::as_str).map(str::to_owned);
    let errors = problem.get("errors").and_then(Value::as_array);
    let each: Vec<String> = errors.into_iter().flatten().filter_map(text).collect();
    if each.is_empty() {
        return vec![format!("{}: {}", file.display(), text(&problem).as_deref().unwrap_or(body))];
    }
    // The daemon calls the file `policies`; substitute the real name.
    let named = |error: String| match error.strip_prefix("policies:") {
        Some(rest) => format!("{}:{rest}", file.display()),
        None => format!("{}: {error}", file.display()),
    };
    each.into_iter().map(named).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_server::state::PolicyChangeState;

    #[test]
    fn the_summary_names_changed_policies() {
        let change = |name: &str, before: bool, after: bool| PolicyChangeState {
            name: name.into(),
            before: before.then(String::new),
            after: after.then(String::new),
            ..PolicyChangeState::default()
        };
        let mut changes = vec![change("a", true, false), change("b", false, true), change("c", true, false)];
        let done =
            AppliedPolicies { version: 4, dry_run: true, changes: changes.clone(), ..Default::default() };
        assert_eq!(summary(&done), "would become version 4; new: b; removed: a, c");
        changes.extend((0..10).map(|_| change("d", true, false)));
        let all = summary(&AppliedPolicies { version: 5, changes, ..Default::default() });
        assert!(all.starts_with("policies are in force: version 5; new: b; removed: a, c, d"), "{all}");
        assert!(all.ends_with("d and 2 more"), "{all}");
        let same = AppliedPolicies { version: 6, ..AppliedPolicies::default() };
        assert_eq!(summary(&same), "policies are in force: version 6; nothing is different");
        let dry = AppliedPolicies { unchanged: true, dry_run: true, ..same };
        assert_eq!(summary(&dry), "would stay version 5; nothing is different");
    }

    #[test]
    fn each_error_is_printed_with_its_location() {
        let lines = |body: &str| refusals(Path::new("my.yaml"), body);
        let faults = r#"{"detail":"2 faults","errors":[{"detail":"policies:2:5: a; b"},{"detail":"c"}]}"#;
        assert_eq!(lines(faults), ["my.yaml:2:5: a; b", "my.yaml: c"]);
        assert_eq!(lines(r#"{"detail":"version 3 is in force"}"#), ["my.yaml: version 3 is in force"]);
        assert_eq!(lines("<html>"), ["my.yaml: <html>"]);
    }
}
