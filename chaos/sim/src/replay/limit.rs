//! The limit of a replay, from the command line.

use crate::policies::base::DOMAIN;
use anyhow::{Context as _, anyhow};
use quorate_config::policies;
use quorate_quota::policy::Policy;
use serde_json::{Map, Value, json};
use std::path::Path;

/// The policy's name and its key.
pub const KEY: &str = "tenant";

/// The keys of a policy file, as flags.
#[derive(Debug, clap::Args)]
#[group(id = "limit", multiple = true, requires = "requests")]
pub struct LimitArgs {
    /// Each tenant's token bucket has this rate, such as `10/s`.
    #[arg(long)]
    rate: Option<String>,
    /// The burst of that token bucket.
    #[arg(long)]
    burst: Option<String>,
    /// Each tenant has this quota, in place of a token bucket.
    #[arg(long)]
    quota: Option<String>,
    /// The quota's window, such as `minute` or `15s`.
    #[arg(long)]
    per: Option<String>,
    /// `fixed_window`, `sliding_window` or `sliding_log`.
    #[arg(long)]
    algorithm: Option<String>,
    /// `strict`, `approximate` or `split`; by default `approximate` with an overshoot, else `strict`.
    #[arg(long)]
    mode: Option<String>,
    /// How far all regions together may exceed the limit, such as `10%`.
    #[arg(long)]
    max_overshoot: Option<String>,
    /// The part of the limit that regions keep, such as `30%`.
    #[arg(long)]
    reserve: Option<String>,
    /// The tenants are customers, all on the policy's own limit.
    #[arg(long)]
    customer_key: bool,
}

impl LimitArgs {
    /// The policy that a daemon would read from a file with these keys, and so with the daemon's defaults.
    ///
    /// # Errors
    /// The daemon would refuse that file.
    pub fn policy(&self) -> anyhow::Result<Policy> {
        let limit = given(&[
            ("rate", &self.rate),
            ("burst", &self.burst),
            ("quota", &self.quota),
            ("per", &self.per),
            ("algorithm", &self.algorithm),
        ]);
        anyhow::ensure!(
            !limit.is_empty(),
            "a replay needs a limit; add `--rate 10/s --burst 20` or `--quota 60 --per minute`"
        );
        let mode = if self.max_overshoot.is_some() { "approximate" } else { "strict" };
        let mut policy =
            json!({ "name": KEY, "domain": DOMAIN, "match": [{ "key": KEY }], "limit": limit, "mode": mode });
        let settings = given(&[
            ("mode", &self.mode),
            ("max_overshoot", &self.max_overshoot),
            ("reserve", &self.reserve),
            ("customer_key", &self.customer_key.then(|| KEY.to_owned())),
        ]);
        for (key, value) in settings {
            policy[key] = value;
        }
        let text = json!({ "policies": [policy] }).to_string();
        let mut read = policies::parse(Path::new("flags"), &text, None).map_err(|errors| {
            let errors: Vec<_> =
                errors.iter().map(|error| format!("{}; {}", error.problem, error.hint)).collect();
            anyhow!("the flags give an invalid policy: {}", errors.join("\n"))
        })?;
        read.pop().context("the flags give no policy")
    }
}

fn given(flags: &[(&str, &Option<String>)]) -> Map<String, Value> {
    flags.iter().filter_map(|(key, value)| Some(((*key).to_owned(), value.as_deref()?.into()))).collect()
}
