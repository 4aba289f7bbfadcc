//! Reads what an attached cluster knows of a bucket's customer, and what the bucket has spent before the run.

use crate::cluster::accounts::charged;
use crate::cluster::admin::Admin;
use crate::cluster::application::object;
use crate::workload::{Load, client};
use anyhow::{Context as _, anyhow, bail};
use quorate_config::customers::{FieldError, patched, time};
use quorate_quota::amount::Micros;
use quorate_quota::customers::{Catalogue, CustomerTerms};
use quorate_quota::limit::Amount;
use quorate_quota::policy::{Mode, Policy};
use quorate_server::state::CustomerState;
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::Duration;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
struct Reading {
    limits: Vec<Balance>,
}

#[derive(Deserialize)]
struct Balance {
    policy: String,
    limit: Option<i64>,
    remaining: Option<i64>,
}

/// Gives the load its customer's terms, with top-ups as limits of its own, and what its quotas have spent.
pub async fn read(load: &mut Load, policies: &[Policy], (admin, http): (&Admin, &str)) -> anyhow::Result<()> {
    let own = policies.iter().find(|policy| *policy.name == *load.policy).context("no such policy")?;
    let name = load.customer(own).map(str::to_owned);
    let shown = match &name {
        Some(name) => admin.customer(name).await?,
        None => None,
    };
    let payers = charged(policies, &load.domain, &load.bucket).into_iter();
    for credit in payers.map(|policy| policy.then.as_ref().unwrap_or(&policy.name)) {
        shown.iter().try_for_each(|shown| check_no_expiry(shown, credit, load.to))?;
    }
    let mut terms =
        name.as_deref().zip(shown).map(|(name, shown)| terms_of(name, shown, policies)).transpose()?;
    for Balance { policy, limit, remaining } in balances(load, http).await? {
        let quota = policies.iter().find(|quota| *quota.name == *policy && quota.period().is_some());
        let (Some(quota), Some(limit), Some(remaining)) = (quota, limit, remaining) else { continue };
        if quota.mode == Mode::Split {
            continue;
        }
        load.spent.push((policy, limit - remaining));
        if let Some(terms) = terms.as_mut().filter(|_| quota.plans.is_some()) {
            let others = terms.limits.iter().filter(|(of, _)| *of != quota.name).cloned();
            terms.limits =
                others.chain([(quota.name.clone(), Amount::Quota(limit.unsigned_abs()))]).collect();
        }
    }
    load.customers = name.zip(terms).into_iter().collect();
    Ok(())
}

/// A bucket is held against the limit that it has at first, so its `credit` must last for the run's `length`.
fn check_no_expiry(shown: &CustomerState, credit: &str, length: Duration) -> anyhow::Result<()> {
    let end = quorate_clock::wall() + Micros::from_duration(length + ANSWER_TIMEOUT);
    let balances = shown.balances.iter().flatten().filter(|balance| balance.policy == credit);
    let mut parts = balances.flat_map(|balance| &balance.expiring);
    match parts.find(|part| time(&part.expires).is_ok_and(|date| date <= end)) {
        Some(part) => bail!(
            "{} of its `{credit}` expires at {}, during the run; shorten --duration, or use --application",
            part.amount,
            part.expires
        ),
        None => Ok(()),
    }
}

fn terms_of(name: &str, shown: CustomerState, policies: &[Policy]) -> anyhow::Result<CustomerTerms> {
    let catalogue = Catalogue::of(policies);
    // A limit may have outlived its policy.
    let limits =
        shown.limits.into_iter().filter(|(policy, _)| catalogue.limits.contains_key(policy.as_str()));
    let limits = Value::from_iter(limits);
    let fields =
        json!({ "plan": shown.plan, "anchor": shown.anchor, "suspended": shown.suspended, "limits": limits });
    let terms = patched((name, None), CustomerTerms::default(), &fields, &catalogue);
    terms.map_err(|FieldError { path, error }| anyhow!("its `{}` {error}", path.join(".")))
}

/// Asks with a cost of 0.
async fn balances(load: &Load, http: &str) -> anyhow::Result<Vec<Balance>> {
    let entries =
        load.bucket.iter().map(|(key, value)| object(&[("key", key.as_str()), ("value", value.as_str())]));
    let body = json!({ "domain": load.domain, "descriptors": [Value::from_iter(entries)], "cost": 0 });
    let request =
        client(ANSWER_TIMEOUT)?.post(format!("{http}/v1/check")).header("content-type", "application/json");
    let answer =
        request.body(body.to_string()).send().await.with_context(|| format!("{http} does not answer"))?;
    let reading: Reading = serde_json::from_slice(&answer.bytes().await?)
        .with_context(|| format!("{http} is no HTTP listener of Quorate"))?;
    Ok(reading.limits)
}
