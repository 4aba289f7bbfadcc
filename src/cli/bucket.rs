//! `quorate bucket`: shows, resets or sets one bucket in every region.

use super::client;
use crate::quota::amount::Tokens;
use crate::server::state::{BucketReset, BucketView};
use anyhow::{Context as _, bail};
use serde_json::json;
use std::fmt::Write as _;
use std::process::ExitCode;

/// Show a bucket, refill it, or set its remaining tokens.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The subcommand.
    #[command(subcommand)]
    pub action: Action,
    /// The admin listener and token.
    #[command(flatten)]
    pub admin: client::AdminArgs,
}

/// The subcommand.
#[derive(Debug, clap::Subcommand)]
pub enum Action {
    /// Show a bucket: the pool, and each region's share
    Show {
        /// The bucket.
        #[command(flatten)]
        bucket: BucketSelector,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Refill a bucket in every region, which may admit up to one extra burst. Each region logs it
    Reset {
        /// The bucket.
        #[command(flatten)]
        bucket: BucketSelector,
        /// The reason, for the logs
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Set a bucket's remaining tokens across all regions. Each region logs it
    Set {
        /// The bucket.
        #[command(flatten)]
        bucket: BucketSelector,
        /// The remaining whole tokens, at most the limit
        #[arg(long, value_name = "N")]
        left: u64,
        /// The reason, for the logs
        #[arg(long, value_name = "TEXT")]
        reason: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// A policy and the values of its keys.
#[derive(Clone, Debug, clap::Args)]
pub struct BucketSelector {
    /// The policy's name
    #[arg(long, value_name = "NAME")]
    pub policy: String,
    /// The values of the policy's keys
    #[arg(value_name = "KEY=VALUE", required = true)]
    pub values: Vec<String>,
}

/// Runs the command.
///
/// # Errors
/// The arguments are invalid, or the daemon is unreachable or refuses.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let base = args.admin.endpoint.base()?;
    client::runtime()?.block_on(async {
        match &args.action {
            Action::Show { bucket, json } => {
                let request = args.admin.endpoint.http()?.get(bucket.url(&base, "")?);
                let text = send(&base, args.admin.authorize(request)?).await?;
                let view: BucketView =
                    serde_json::from_str(&text).with_context(|| unexpected_response(&base))?;
                if *json { outln!("{text}") } else { out!("{}", view_text(&view)) }
            }
            Action::Reset { bucket, reason, json } => {
                let body = json!({ "reason": reason });
                change(args, bucket.url(&base, "/reset")?, &base, body, *json).await?;
            }
            Action::Set { bucket, left, reason, json } => {
                let body = json!({ "left": left, "reason": reason });
                change(args, bucket.url(&base, "/set")?, &base, body, *json).await?;
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}

async fn change(
    args: &Args,
    url: reqwest::Url,
    base: &str,
    body: serde_json::Value,
    json: bool,
) -> anyhow::Result<()> {
    let request = client::with_operator(args.admin.endpoint.http()?.post(url), None);
    let request = request.header("content-type", "application/json").body(body.to_string());
    let text = send(base, args.admin.authorize(request)?).await?;
    let reset: BucketReset = serde_json::from_str(&text).with_context(|| unexpected_response(base))?;
    if json {
        outln!("{text}")
    } else {
        out!("{}", reset_text(&reset))
    }
    Ok(())
}

impl BucketSelector {
    fn url(&self, base: &str, action: &str) -> anyhow::Result<reqwest::Url> {
        let mut url = reqwest::Url::parse(base).with_context(|| format!("--admin {base}: not a URL"))?;
        let path = format!("v1/buckets/{}{action}", client::segment(&self.policy));
        url.set_path(&format!("{}/{path}", url.path().trim_end_matches('/')));
        for pair in &self.values {
            let Some((key, value)) = pair.split_once('=') else {
                bail!("`{pair}`: want KEY=VALUE, such as tenant=42");
            };
            url.query_pairs_mut().append_pair(key, value);
        }
        Ok(url)
    }
}

/// Sends a request and returns the body of a successful response.
async fn send(base: &str, request: reqwest::RequestBuilder) -> anyhow::Result<String> {
    let answer = request.send().await.map_err(|error| client::no_answer(base, &error))?;
    let status = answer.status();
    let text = answer.text().await.with_context(|| format!("the answer of {base} broke off"))?;
    if !status.is_success() {
        bail!("{base} refused ({status}): {}", client::detail(&text));
    }
    Ok(text)
}

fn unexpected_response(base: &str) -> String {
    format!("{base} did not answer with a bucket")
}

fn view_text(view: &BucketView) -> String {
    let mut text = format!("bucket {} of {}\n", view.bucket, view.policy);
    if let Some(left) = view.left {
        let _ = writeln!(text, "  {} left in all regions together", tokens(left));
    }
    if let Some(added) = view.books.as_ref().map(|books| books.added).filter(|added| *added != 0) {
        let (done, amount) =
            if added < 0 { ("taken from", added.saturating_neg()) } else { ("added to", added) };
        let _ = writeln!(text, "  operators have {done} this window: {}", tokens(amount));
    }
    if let Some(level) = view.pool_level {
        let _ = writeln!(text, "  pool: {} tokens to lend", tokens(level));
    }
    for region in &view.regions {
        let _ = write!(text, "  {}: keeps {}", region.region, tokens(region.reserve_cap));
        if let Some(lease) = &region.lease {
            let _ = write!(
                text,
                ", has borrowed {}{} for {}.{:03} s more",
                tokens(lease.burst),
                if lease.rate == 0 { String::new() } else { format!(" and {}/s", tokens(lease.rate)) },
                lease.left_ms / 1_000,
                lease.left_ms % 1_000
            );
        }
        if let Some(level) = region.level {
            let _ = match level {
                ..0 => write!(text, ", owes {}", tokens(level.saturating_neg())),
                _ => write!(text, ", {} left", tokens(level)),
            };
        }
        text.push('\n');
    }
    if view.books.as_ref().is_some_and(|books| books.frozen) {
        text.push_str(
            "  FROZEN: its ledger did not balance, so it grants no leases until the current ones expire\n",
        );
    }
    text
}

fn reset_text(reset: &BucketReset) -> String {
    let BucketReset { policy, bucket, number, left, .. } = reset;
    let mut text = match left {
        Some(left) => {
            format!(
                "bucket {bucket} of {policy} was set: {left} left in all regions together (number {number})\n"
            )
        }
        None => format!("bucket {bucket} of {policy} was reset (number {number})\n"),
    };
    if !reset.waits_for.is_empty() {
        let _ = writeln!(text, "  not yet applied in: {}", reset.waits_for.join(", "));
    }
    text
}

/// Formats micro-tokens with up to three decimals, rounded down.
fn tokens(millionths: i64) -> String {
    let whole = Tokens(millionths).floor();
    match millionths.rem_euclid(1_000_000) / 1_000 {
        0 => whole.to_string(),
        thousandths => format!("{whole}.{thousandths:03}").trim_end_matches('0').to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_carry_any_name_and_value() {
        let bucket =
            BucketSelector { policy: "a/b c".into(), values: vec!["tenant=x&y=z".into(), "op=é".into()] };
        let url = bucket.url("http://127.0.0.1:8083", "/reset").unwrap();
        assert_eq!(
            url.as_str(),
            "http://127.0.0.1:8083/v1/buckets/a%2Fb%20c/reset?tenant=x%26y%3Dz&op=%C3%A9"
        );
        assert!(
            BucketSelector { policy: "p".into(), values: vec!["tenant".into()] }.url("http://h", "").is_err()
        );
    }

    #[test]
    fn tokens_have_at_most_three_decimals() {
        assert_eq!(tokens(1_500_000), "1.5");
        assert_eq!(tokens(2_000_000), "2");
        assert_eq!(tokens(1_999), "0.001");
    }
}
