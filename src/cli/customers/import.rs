//! Sends the customers of a file to the cluster: first all as a dry run, then in batches that are safe to
//! repeat.

use super::file::{self, Fault, Row};
use super::prune::{self, Pruning};
use super::scheduled;
use crate::cli::EXIT_NO;
use crate::cli::client::{self, AdminClient};
use crate::cli::table::escaped;
use anyhow::{Context as _, bail, ensure};
use encoding_rs::Encoding;
use futures::{StreamExt as _, stream};
use quorate_server::admin::{BATCH_MAX, IMPORT_HEADER};
use quorate_server::state::{CustomersChanged, DaemonState};
use reqwest::{Method, StatusCode};
use serde_json::Value;
use std::fs::File;
use std::io::Read as _;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::ExitCode;

const FILE_BYTES_MAX: u64 = 1 << 30;
/// The most bytes of JSON in one batch of customers, so that the batch fits into one Raft log entry.
const BATCH_BYTES_MAX: usize = 512 * 1_024;
/// The most batches in flight at once. Overlapping them hides a round trip.
const IN_FLIGHT: usize = 2;
/// The most errors of a file that are printed.
pub(super) const FAULTS_MAX: usize = 20;

pub(super) async fn run(
    admin: &AdminClient,
    (path, encoding, choice): (&Path, &'static Encoding, &file::ColumnChoice),
    prune: &prune::Args,
    dry_run: bool,
    reason: &str,
) -> anyhow::Result<ExitCode> {
    let text = match file::decode(&read(path)?, encoding) {
        Ok(text) => text,
        Err(fault) => return Ok(refuse(path, vec![fault])),
    };
    let (_, DaemonState { policies, .. }) = admin.send(admin.request(Method::GET, "state", &[])).await?;
    let sold = policies.iter().filter(|policy| policy.customer_key.is_some());
    let (rows, mut faults) = file::parse(&text, &Vec::from_iter(sold.map(|policy| &*policy.name)), choice);
    drop(text);
    let batches = batches(&rows);
    let mut total = CustomersChanged::default();
    let mut checks =
        stream::iter(&batches).map(|batch| send(admin, batch, ("dry_run", "1"))).buffered(IN_FLIGHT);
    while faults.len() < FAULTS_MAX
        && let Some(checked) = checks.next().await
    {
        match checked? {
            Ok(counts) => add(&mut total, counts),
            Err(more) => faults.extend(more),
        }
    }
    if !faults.is_empty() {
        return Ok(refuse(path, faults));
    }
    if total.added > total.room {
        bail!(
            "the file has {} new customers, and the cluster has room for {}; remove some",
            total.added,
            total.room
        );
    }
    let pruning = match prune.prune {
        true => Pruning::find(admin, &rows, std::mem::take(&mut total.redacted)).await?,
        false => Pruning::default(),
    };
    let removed = if dry_run {
        out!("{}", pruning.describe(usize::MAX));
        pruning.reason_to_refuse(prune).inspect(|reason_to_refuse| errln!("warning: {reason_to_refuse}"));
        pruning.expected
    } else if let Some(most) = pruning.accepted(prune)? {
        total = apply(admin, &batches, reason).await?;
        pruning.apply(admin, reason, most).await?
    } else {
        return Ok(refuse(path, Vec::new()));
    };
    let CustomersChanged { added, changed, unchanged, cancelled, .. } = total;
    outln!(
        "{added} added, {changed} changed, {unchanged} unchanged{}{}",
        if prune.prune { format!(", {} removed", removed.removed) } else { String::new() },
        if dry_run { " (a dry run)" } else { "" }
    );
    scheduled::warn_of_cancelled(cancelled + removed.cancelled, dry_run);
    Ok(ExitCode::SUCCESS)
}

fn refuse(path: &Path, mut faults: Vec<Fault>) -> ExitCode {
    faults.sort_by_key(|fault| fault.line);
    for Fault { line, text } in faults.iter().take(FAULTS_MAX) {
        errln!("{}:{line}: {}", path.display(), escaped(text));
    }
    let more = if faults.len() >= FAULTS_MAX { ", and there may be more faults" } else { "" };
    errln!("{}: nothing was changed{more}", path.display());
    ExitCode::from(EXIT_NO)
}

async fn apply(admin: &AdminClient, batches: &[&[Row]], reason: &str) -> anyhow::Result<CustomersChanged> {
    let mut total = CustomersChanged::default();
    let mut sent =
        stream::iter(batches).map(|batch| send(admin, batch, ("reason", reason))).buffered(IN_FLIGHT);
    while let Some(answer) = sent.next().await {
        let answer = answer.and_then(|answer| answer.ok().context("the policies have changed meanwhile"));
        let done = total.added + total.changed + total.unchanged;
        add(
            &mut total,
            answer.with_context(|| {
                format!("the import stopped after {done} customers, and is safe to repeat")
            })?,
        );
    }
    Ok(total)
}

fn add(total: &mut CustomersChanged, more: CustomersChanged) {
    total.added += more.added;
    total.changed += more.changed;
    total.unchanged += more.unchanged;
    total.cancelled += more.cancelled;
    total.redacted.extend(more.redacted);
    total.room = more.room;
}

pub(super) fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    let unreadable = |error| client::unreadable(path, error);
    let opened = match path.to_str() {
        Some("-") => std::io::stdin().as_fd().try_clone_to_owned().map(File::from),
        _ => File::open(path),
    };
    let opened = opened.map_err(unreadable)?;
    let too_large = || format!("{}: has {FILE_BYTES_MAX} bytes or more; split it", path.display());
    // Check the length first. A pipe reports none, so the read below is limited too.
    ensure!(opened.metadata().map_err(unreadable)?.len() < FILE_BYTES_MAX, too_large());
    let mut bytes = Vec::new();
    let mut limited = opened.take(FILE_BYTES_MAX);
    limited.read_to_end(&mut bytes).map_err(unreadable)?;
    ensure!(limited.limit() > 0, too_large());
    file::check_size(&bytes).with_context(|| path.display().to_string())?;
    Ok(bytes)
}

fn batches(mut rows: &[Row]) -> Vec<&[Row]> {
    let mut all = Vec::new();
    while !rows.is_empty() {
        let sizes = rows.iter().take(BATCH_MAX).scan(0, |bytes, row| {
            *bytes += row.json.len();
            Some(*bytes)
        });
        let (batch, rest) = rows.split_at(sizes.take_while(|bytes| *bytes <= BATCH_BYTES_MAX).count().max(1));
        all.push(batch);
        rows = rest;
    }
    all
}

/// Sends one batch. The inner error lists the rows that the daemon found invalid.
async fn send(
    admin: &AdminClient,
    batch: &[Row],
    parameter: (&str, &str),
) -> anyhow::Result<Result<CustomersChanged, Vec<Fault>>> {
    let body =
        format!(r#"{{"customers":[{}]}}"#, batch.iter().map(|row| &*row.json).collect::<Vec<_>>().join(","));
    let request =
        admin.request(Method::POST, "customers", &[parameter]).header("content-type", "application/json");
    let answer = admin.answer(request.header(IMPORT_HEADER, "1").body(body)).await?;
    if answer.status() != StatusCode::BAD_REQUEST {
        return Ok(Ok(admin.read(answer).await?.1));
    }
    let text = answer.text().await.unwrap_or_default();
    let fault = |error: &Value| {
        let place = error["pointer"].as_str()?.strip_prefix("#/customers/")?;
        let (index, field) = place.split_once('/').unwrap_or((place, "the row"));
        let text = format!("`{}` {}", field.replace('/', ".").replace("~1", "/"), error["detail"].as_str()?);
        Some(Fault { line: batch.get(index.parse::<usize>().ok()?)?.line, text })
    };
    let problem: Value = serde_json::from_str(&text).unwrap_or_default();
    let faults: Vec<Fault> = problem["errors"].as_array().into_iter().flatten().filter_map(fault).collect();
    if faults.is_empty() {
        bail!("the daemon refused: {}", client::detail(&text));
    }
    Ok(Err(faults))
}
