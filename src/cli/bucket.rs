//! `quorate bucket`: shows, resets, tops up or sets one bucket in every region, and lists the buckets that
//! callers have paused.

use super::client::{self, AdminClient};
use super::denials;
use super::table::{escaped, table};
use quorate_quota::amount::Tokens;
use quorate_server::state::{
    BucketRegion, BucketReset, BucketView, PauseList, PauseState, TenantState, ToppedUp, UnitState,
    amount_text,
};
use reqwest::{Method, RequestBuilder};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::fmt::Write as _;
use std::process::ExitCode;

/// Show a bucket, refill it, top it up, or set its remaining tokens.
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
    /// Show a bucket: the pool, each region's share, and its denials
    Show {
        /// The policy's name
        #[arg(long, value_name = "NAME")]
        policy: String,
        /// The values of the policy's keys, or the bucket's id as metrics and logs have it
        #[arg(value_name = "KEY=VALUE", required = true)]
        values: Vec<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Refill a bucket in every region and end its pause, which may admit up to one extra burst. Each region
    /// logs it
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
    /// Raise a customer's quota in the running window, once for each id
    Add {
        /// The bucket.
        #[command(flatten)]
        bucket: BucketSelector,
        /// The whole tokens to add. A negative number takes top-ups back
        #[arg(long, value_name = "N", allow_negative_numbers = true)]
        amount: i64,
        /// Makes a repeat add nothing, such as the number of an invoice
        #[arg(long, value_name = "TEXT")]
        id: String,
        /// When what is unspent of this prepaid credit expires, such as 2026-04-01 or 2026-04-01T09:00:00Z
        #[arg(long, value_name = "TIME")]
        expires: Option<String>,
        /// The reason, for the audit trail
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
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
    /// List the buckets that callers have paused
    Pauses {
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
    let admin = args.admin.connect()?;
    client::block_on(async {
        match &args.action {
            Action::Show { policy, values, json } => {
                show(&admin, BucketSelector { policy: policy.clone(), values: values.clone() }, *json).await
            }
            Action::Pauses { json } => {
                print(&admin, admin.request(Method::GET, "pauses", &[]), *json, pauses_text).await
            }
            Action::Reset { bucket, reason, json } => {
                let request = bucket.request(&admin, "/reset", Some(json!({ "reason": reason })))?;
                correct(&admin, request, *json).await
            }
            Action::Add { bucket, amount, id, expires, reason, json } => {
                let body = json!({ "amount": amount, "id": id, "expires": expires, "reason": reason });
                print(&admin, bucket.request(&admin, "/add", Some(body))?, *json, added_text).await
            }
            Action::Set { bucket, left, reason, json } => {
                let request =
                    bucket.request(&admin, "/set", Some(json!({ "left": left, "reason": reason })))?;
                correct(&admin, request, *json).await
            }
        }
    })
}

async fn show(admin: &AdminClient, bucket: BucketSelector, json: bool) -> anyhow::Result<ExitCode> {
    let id = match &bucket.values[..] {
        [id] if !id.contains('=') && id.len() >= 16 && id.bytes().all(|digit| digit.is_ascii_hexdigit()) => {
            Some(id)
        }
        _ => None,
    };
    let request = match id {
        Some(id) => {
            admin.request(Method::GET, &format!("buckets/{}/{id}", client::segment(&bucket.policy)), &[])
        }
        None => bucket.request(admin, "", None)?,
    };
    let (text, view): (_, BucketView) = admin.send(request).await?;
    if json {
        outln!("{text}");
        return Ok(ExitCode::SUCCESS);
    }
    let which =
        bucket.values.iter().map(|value| (if id.is_some() { "bucket" } else { "tenant" }, value.as_str()));
    let report = denials::fetch(admin, &Vec::from_iter(which.chain([("policy", &*bucket.policy)]))).await;
    let recorded = report.as_ref().ok().and_then(|(_, report)| {
        report.denials.first().map(|of| &of.what).or_else(|| Some(&report.busiest.first()?.what))
    });
    let whose = match view.what.as_ref().or(recorded).filter(|_| id.is_some()) {
        Some(what) => format!("  it is that of {}\n", escaped(what)),
        None if id.is_some() => {
            "  whose it is, is not known: it was neither denied nor among the busiest\n".into()
        }
        None => String::new(),
    };
    let denials = report.map_or_else(
        |error| format!("its denials are not known: {error}\n"),
        |(_, report)| denials::describe_selected(&report),
    );
    out!("bucket {} of {}\n{whose}{}\n{denials}", view.bucket, view.policy, view_text(&view));
    Ok(ExitCode::SUCCESS)
}

async fn print<T: DeserializeOwned>(
    admin: &AdminClient,
    request: RequestBuilder,
    json: bool,
    describe: fn(&T) -> String,
) -> anyhow::Result<ExitCode> {
    let (text, answer) = admin.send(request).await?;
    if json {
        outln!("{text}")
    } else {
        out!("{}", describe(&answer))
    }
    Ok(ExitCode::SUCCESS)
}

/// Sends the request of `bucket reset` or `bucket set`, and prints the result. If the tenant's name is
/// unknown, a reset changes nothing and fails. A `set` succeeds, and applies from that tenant's first request
/// on.
async fn correct(admin: &AdminClient, request: RequestBuilder, json: bool) -> anyhow::Result<ExitCode> {
    let (text, reset): (_, BucketReset) = admin.send(request).await?;
    reset.warnings.iter().for_each(|warning| errln!("warning: {}", escaped(warning)));
    let has_failed = reset.unknown && reset.left.is_none();
    if json {
        outln!("{text}");
    } else if !has_failed {
        out!("{}", reset_text(&reset));
    }
    Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

impl BucketSelector {
    /// Builds the request that reads the selected bucket or, given a `body`, posts that to the bucket's
    /// `action`.
    fn request(
        &self,
        admin: &AdminClient,
        action: &str,
        body: Option<Value>,
    ) -> anyhow::Result<RequestBuilder> {
        let (path, values) =
            (format!("buckets/{}{action}", client::segment(&self.policy)), client::pairs(&self.values)?);
        Ok(match body {
            None => admin.request(Method::GET, &path, &values),
            Some(body) => client::with_json(admin.request(Method::POST, &path, &values), &body),
        })
    }
}

fn added_text(
    ToppedUp { policy, unit, bucket, limit, end, expiring, repeated, warnings }: &ToppedUp,
) -> String {
    warnings.iter().for_each(|warning| errln!("warning: {}", escaped(warning)));
    let until = end.as_ref().map(|end| format!(" until {end}")).unwrap_or_default();
    let amount = |tokens: u64| amount_text(unit.as_ref(), tokens);
    let dates = expiring
        .iter()
        .map(|of| format!("  {} of it expires at {}\n", amount(of.amount), escaped(&of.expires)));
    let repeat = if *repeated { "nothing was added or taken back: this id was used before\n" } else { "" };
    format!(
        "{repeat}bucket {bucket} of {policy} has a quota of {}{until}\n{}",
        amount(*limit),
        dates.collect::<String>()
    )
}

fn view_text(view: &BucketView) -> String {
    let unit = view.unit.as_ref();
    let tokens = |millionths| amount(unit, millionths);
    let mut text = String::new();
    if let Some(left) = view.left {
        let _ = writeln!(text, "  {} left in all regions together", tokens(left));
    }
    if let Some(left_ms) = view.paused_for_ms {
        let _ = writeln!(text, "  PAUSED for {} more", seconds(left_ms));
    }
    if let Some(window_ms) = view.slides_over_ms {
        let _ =
            writeln!(text, "  a sliding limit: each token counts for {} s after its use", window_ms / 1_000);
    }
    if let Some(added) = view.books.as_ref().map(|books| books.added).filter(|added| *added != 0) {
        let (done, amount) =
            if added < 0 { ("taken from", added.saturating_neg()) } else { ("added to", added) };
        let _ = writeln!(text, "  operators have {done} this window: {}", tokens(amount));
    }
    if let Some(level) = view.pool_level {
        let _ = writeln!(
            text,
            "  pool: {}{} to lend",
            tokens(level),
            if unit.is_some() { "" } else { " tokens" }
        );
    }
    for region in &view.regions {
        text.push_str(&region_line(region, unit));
    }
    if view.books.as_ref().is_some_and(|books| books.frozen) {
        text.push_str(
            "  FROZEN: its ledger did not balance, so it grants no leases until the current ones expire\n",
        );
    }
    if !view.tenants.is_empty() {
        let head = ["TENANT", "CLASS", "REGION", "ASKS FOR", "GETS", "YIELDS"];
        let _ = write!(text, "\n{}", table(head, view.tenants.iter().map(|tenant| tenant_row(tenant, unit))));
    }
    text
}

fn tenant_row(
    TenantState { region, class, tenant, asked, admitted, yielded }: &TenantState,
    unit: Option<&UnitState>,
) -> [String; 6] {
    let name = match tenant.as_deref() {
        None => "(others)",
        Some("") => "-",
        Some(name) => name,
    };
    let [asked, admitted, yielded] =
        [asked, admitted, yielded].map(|rate| format!("{}/s", amount(unit, *rate)));
    [name.into(), class.clone(), region.clone(), asked, admitted, yielded]
}

fn pauses_text(PauseList { pauses }: &PauseList) -> String {
    if pauses.is_empty() {
        return "no bucket is paused\n".into();
    }
    let row = |PauseState { policy, what, left_ms, .. }: &PauseState| {
        [policy.clone(), what.clone(), seconds(*left_ms)]
    };
    table(["POLICY", "BUCKET", "ENDS IN"], pauses.iter().map(row))
}

fn seconds(millis: i64) -> String {
    format!("{} s", millis.unsigned_abs().div_ceil(1_000))
}

fn region_line(region: &BucketRegion, unit: Option<&UnitState>) -> String {
    let tokens = |millionths| amount(unit, millionths);
    let mut text = format!("  {}: keeps {}", region.region, tokens(region.reserve_cap));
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
            // A sliding limit has no debt here: the pool counts what is in use beyond the lease.
            ..0 if region.next_free_ms.is_some() => write!(text, ", {} left", tokens(0)),
            ..0 => write!(text, ", owes {}", tokens(level.saturating_neg())),
            _ => write!(text, ", {} left", tokens(level)),
        };
    }
    if let (Some(level), Some(cap), Some(ms)) = (region.level, region.cap, region.next_free_ms) {
        let (used, seconds) = (tokens(cap.saturating_sub(level)), ms.unsigned_abs().div_ceil(1_000));
        let _ = write!(text, "; {used} in use, the next is free in {seconds} s");
    }
    text + "\n"
}

fn reset_text(reset: &BucketReset) -> String {
    let BucketReset { policy, bucket, number, left, .. } = reset;
    let mut text = match left {
        Some(left) => {
            let left = amount_text(reset.unit.as_ref(), *left);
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

fn amount(unit: Option<&UnitState>, millionths: i64) -> String {
    unit.map_or_else(|| tokens(millionths), |unit| unit.millionths(millionths))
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
        let endpoint = client::Endpoint { admin: "8083".into(), ca: None };
        let _ = rustls::crypto::ring::default_provider().install_default();
        let admin = client::AdminArgs { endpoint, token_file: None }.connect().unwrap();
        let request = bucket.request(&admin, "/reset", None).unwrap().build().unwrap();
        assert_eq!(
            request.url().as_str(),
            "http://127.0.0.1:8083/v1/buckets/a%2Fb%20c/reset?tenant=x%26y%3Dz&op=%C3%A9"
        );
        assert!(
            BucketSelector { policy: "p".into(), values: vec!["tenant".into()] }
                .request(&admin, "", None)
                .is_err()
        );
    }

    #[test]
    fn tokens_have_at_most_three_decimals() {
        assert_eq!(tokens(1_500_000), "1.5");
        assert_eq!(tokens(2_000_000), "2");
        assert_eq!(tokens(1_999), "0.001");
    }
}
