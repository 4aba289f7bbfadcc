//! `quorate check`: requests one decision, or reports usage, and prints the verdict.

use super::client;
use super::durations;
use super::out::EXIT_NO;
use anyhow::{Context as _, bail};
use quorate_quota::policy::EXEMPT;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::path::PathBuf;
use std::process::ExitCode;

/// Ask for one decision and print it.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit codes: 0 allowed, 1 denied, 2 no answer. With --report: what would become of a request now"
)]
pub struct Args {
    /// The domain of the policies
    #[arg(long)]
    pub domain: String,
    /// Attributes of the request
    #[arg(value_name = "KEY=VALUE", required = true)]
    pub attributes: Vec<String>,
    /// Tokens to spend; 0 checks without spending, a negative cost refunds
    #[arg(long, default_value_t = 1, allow_negative_numbers = true)]
    pub cost: i64,
    /// Report usage that has already happened: charge the cost even if it exceeds the remaining tokens
    #[arg(long)]
    pub report: bool,
    /// Also say why each policy of the domain applies, or why not
    #[arg(long)]
    pub explain: bool,
    /// A region's HTTP listener
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:8080", env = "QUORATE_ADDR")]
    pub addr: String,
    /// A file with a caller's token, if the region requires one
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// The CA (PEM) that signed the region's certificate, if the system does not trust it
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Print the answer as JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Deserialize)]
struct Answer {
    allowed: bool,
    limits: Vec<LimitAnswer>,
    explanation: Option<Explanation>,
}

#[derive(Debug, Deserialize)]
struct PolicyReasons {
    policies: Vec<PolicyReason>,
}

#[derive(Debug, Deserialize, serde::Serialize)]
struct PolicyReason {
    policy: String,
    applies: bool,
    why: String,
}

#[derive(Debug, Deserialize)]
struct Explanation {
    detail: String,
}

#[derive(Debug, Deserialize)]
struct LimitAnswer {
    policy: String,
    mode: String,
    allowed: bool,
    #[serde(default)]
    limit: Option<u64>,
    #[serde(default)]
    remaining: Option<u64>,
    #[serde(default)]
    paid: Option<i64>,
    #[serde(default)]
    reset_ms: u64,
    #[serde(default)]
    retry_after_ms: Option<u64>,
    reason: String,
}

/// Runs the command.
///
/// # Errors
/// The arguments are wrong or no answer comes.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let body =
        json!({ "domain": args.domain, "attributes": attributes(&args.attributes)?, "cost": args.cost });
    let base = client::base("--addr", &args.addr)?;
    let path = if args.report { "/v1/report" } else { "/v1/check" };
    let ask = |path: &str| {
        let request = client::http_client(args.ca.as_deref())?.post(format!("{base}{path}"));
        client::block_on(send(&base, client::with_token(request, args.token_file.as_deref())?, &body))
    };
    // Ask for the explanation first, so that nothing is charged if that fails.
    let reasons: Option<PolicyReasons> = match args.explain {
        true => {
            serde_json::from_str(&ask("/v1/explain")?).with_context(|| format!("{base} gave no reasons"))?
        }
        false => None,
    };
    let text = ask(path)?;
    let answer: Answer =
        serde_json::from_str(&text).with_context(|| format!("{base} did not answer with a decision"))?;
    if let Some(reasons) = reasons.as_ref().filter(|_| args.json) {
        let mut whole: Map<String, Value> = serde_json::from_str(&text)?;
        whole.insert("policies".into(), json!(reasons.policies));
        outln!("{}", Value::Object(whole));
    } else if args.json {
        outln!("{text}");
    } else {
        let why = answer.explanation.as_ref().map(|why| format!(": {}", why.detail)).unwrap_or_default();
        outln!("{}{why}", headline(args.report, answer.allowed));
        print(&answer);
        reasons.iter().for_each(|reasons| print_reasons(&args.domain, reasons));
    }
    Ok(ExitCode::from(if answer.allowed { 0 } else { EXIT_NO }))
}

fn attributes(pairs: &[String]) -> anyhow::Result<Map<String, Value>> {
    let mut attributes = Map::new();
    for pair in pairs {
        let Some((key, value)) = pair.split_once('=') else {
            bail!("`{pair}`: want KEY=VALUE, such as tenant=42");
        };
        if attributes.insert(key.to_owned(), value.into()).is_some() {
            bail!("`{pair}`: the key `{key}` is there twice; give each once");
        }
    }
    Ok(attributes)
}

/// Sends the request and returns the body of a verdict (200, 429 or 503).
async fn send(base: &str, request: reqwest::RequestBuilder, body: &Value) -> anyhow::Result<String> {
    let request = client::with_json(request, body);
    let answer = match request.send().await {
        Ok(answer) => answer,
        Err(error) => {
            bail!("no answer from {base}: {}; is a region listening there?", client::root_cause(&error))
        }
    };
    let status = answer.status();
    let text = answer.text().await.with_context(|| format!("the answer of {base} broke off"))?;
    let decision =
        matches!(status.as_u16(), 200 | 429) || (status.as_u16() == 503 && text.contains("\"limits\""));
    if !decision {
        bail!("{base} refused the request ({status}): {}", client::detail(&text));
    }
    Ok(text)
}

fn headline(reported: bool, allowed: bool) -> &'static str {
    match (reported, allowed) {
        (false, true) => "allowed",
        (false, false) => "denied",
        (true, true) => "reported; a request would be allowed now",
        (true, false) => "reported; a request would be denied now",
    }
}

fn print_reasons(domain: &str, PolicyReasons { policies }: &PolicyReasons) {
    match policies.is_empty() {
        true => outln!("no policy has the domain {domain:?}"),
        false => outln!("the policies of the domain {domain:?}:"),
    }
    for PolicyReason { policy, why, .. } in policies {
        outln!("  {policy} {why}");
    }
}

fn print(answer: &Answer) {
    if answer.limits.is_empty() {
        outln!("  no policy matches");
    }
    for limit in &answer.limits {
        let mut line = format!("  {} ({})", limit.policy, limit.mode);
        let (Some(of), Some(left)) = (limit.limit, limit.remaining) else {
            let exempt = limit.mode == EXEMPT;
            outln!("{line}: {}", if exempt { "no other policy counts the request" } else { "never denies" });
            continue;
        };
        line.push_str(&format!(": {left} left, limit {of}"));
        if let Some(paid) = limit.paid {
            line.push_str(&format!(", paid {paid}"));
        }
        match limit.reason.as_str() {
            "ok" => {}
            "shadow" => line.push_str(", would deny"),
            reason => line.push_str(&format!(", {reason}")),
        }
        if limit.allowed {
            if limit.reset_ms > 0 {
                line.push_str(&format!(", more in {}", durations::duration(limit.reset_ms)));
            }
        } else {
            match limit.retry_after_ms {
                Some(ms) if ms > 0 => line.push_str(&format!(", try again in {}", durations::duration(ms))),
                _ => line.push_str(", this cost never fits"),
            }
        }
        outln!("{line}");
    }
}
