//! Reads what an attached cluster knows of a bucket's customer, and what the bucket has spent before the run.

use crate::cluster::admin::Admin;
use crate::cluster::application::object;
use crate::workload::{Load, client};
use anyhow::{Context as _, anyhow};
use quorate_config::customers::{FieldError, patched};
use quorate_quota::customers::{Catalogue, Terms};
use quorate_quota::limit::Amount;
use quorate_quota::policy::{Mode, Policy};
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
    let mut terms = match &name {
        Some(name) => terms_of(name, policies, admin).await?,
        None => None,
    };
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

/// `None` for a name that is not registered.
async fn terms_of(name: &str, policies: &[Policy], admin: &Admin) -> anyhow::Result<Option<Terms>> {
    let Some(shown) = admin.customer(name).await? else { return Ok(None) };
    let catalogue = Catalogue::of(policies);
    // A limit may have outlived its policy.
    let limits =
        shown.limits.into_iter().filter(|(policy, _)| catalogue.limits.contains_key(policy.as_str()));
    let limits = Value::from_iter(limits);
    let fields =
        json!({ "plan": shown.plan, "anchor": shown.anchor, "suspended": shown.suspended, "limits": limits });
    let terms = patched((name, None), Terms::default(), &fields, &catalogue);
    terms.map(Some).map_err(|FieldError { path, error }| anyhow!("its `{}` {error}", path.join(".")))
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
