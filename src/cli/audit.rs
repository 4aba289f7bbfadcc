//! `quorate audit`: lists the *unbalanced* buckets, whose remaining tokens differ from their limit less their
//! usage.

use super::client::{self, AdminClient};
use super::out::{EXIT_ERROR, EXIT_NO};
use super::table::{escaped, table};
use quorate_server::state::{AuditPage, UnbalancedBucket, Unchecked, amount_text};
use reqwest::Method;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

/// The timeout for one page of the audit. It exceeds the time that the daemon allows any request.
const PAGE_TIMEOUT: Duration = Duration::from_secs(20);
const HEAD: [&str; 9] =
    ["POLICY", "BUCKET", "UNTIL", "LIMIT", "CORRECTED", "USED", "REMAINING", "DIFFERENCE", "GOES BACK"];

/// List the buckets whose balance is not their limit less their usage.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit codes: 0 the books balance, 1 a bucket does not, 2 a region could not be checked"
)]
pub struct Args {
    /// Only this policy
    #[arg(long, value_name = "NAME")]
    pub policy: Option<String>,
    /// Only this customer
    #[arg(long, value_name = "NAME")]
    pub customer: Option<String>,
    /// Print a line of JSON for each bucket, and a last one with the totals
    #[arg(long)]
    pub json: bool,
    /// The admin listener and token
    #[command(flatten)]
    pub admin: client::AdminArgs,
}

/// The audit's results, added up over all pages.
#[derive(Debug, Default)]
struct Totals {
    checked: u64,
    with_expired_credit: u64,
    unbalanced: u64,
    /// How many of the unbalanced buckets only an operator can correct. `waiting_policies` has their
    /// policies.
    waiting: u64,
    waiting_policies: BTreeSet<String>,
    /// The number of buckets that were not checked, by region, policy and reason.
    unchecked: BTreeMap<(Option<String>, Option<String>, String), u64>,
}

/// Runs the command.
///
/// # Errors
/// The daemon is unreachable or refuses.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let admin = args.admin.connect()?;
    let totals = client::block_on(print_pages(&admin, args))?;
    if args.json {
        let (Totals { checked, unbalanced, .. }, unchecked) = (&totals, totals.unchecked());
        outln!("{}", json!({ "checked": checked, "unbalanced": unbalanced, "unchecked": unchecked }));
    } else {
        totals.unchecked().iter().for_each(|left_out| outln!("{}", escaped(&describe(left_out))));
        if totals.with_expired_credit > 0 {
            outln!(
                "credit has expired in {}, and has left the limit; `quorate customers show` lists each expiry",
                buckets(totals.with_expired_credit)
            );
        }
        outln!("{}", escaped(&totals.conclusion()));
    }
    Ok(ExitCode::from(match totals.unbalanced {
        0 if totals.lacks_region() => EXIT_ERROR,
        0 => 0,
        _ => EXIT_NO,
    }))
}

async fn print_pages(admin: &AdminClient, args: &Args) -> anyhow::Result<Totals> {
    let (mut totals, mut after) = (Totals::default(), None);
    loop {
        let named = [("policy", &args.policy), ("customer", &args.customer), ("after", &after)];
        let named = named.into_iter().filter_map(|(name, value)| Some((name, value.as_deref()?)));
        let request = admin.request(Method::GET, "audit", &Vec::from_iter(named.chain([("limit", "10000")])));
        let (_, page): (_, AuditPage) = admin.send(request.timeout(PAGE_TIMEOUT)).await?;
        totals.add(&page);
        if args.json {
            page.unbalanced.iter().for_each(|bucket| outln!("{}", json!(bucket)));
        } else if !page.unbalanced.is_empty() {
            out!("{}", table(HEAD, page.unbalanced.into_iter().map(cells)));
        }
        after = page.next;
        if after.is_none() {
            return Ok(totals);
        }
    }
}

impl Totals {
    fn add(&mut self, page: &AuditPage) {
        self.checked += page.checked;
        self.with_expired_credit += page.with_expired_credit;
        self.unbalanced += page.unbalanced.len() as u64;
        for bucket in page.unbalanced.iter().filter(|bucket| !bucket.goes_back_by_itself) {
            self.waiting += 1;
            self.waiting_policies.insert(bucket.policy.clone());
        }
        for Unchecked { region, policy, buckets, why } in page.unchecked.iter().cloned() {
            *self.unchecked.entry((region, policy, why)).or_default() += buckets;
        }
    }

    fn unchecked(&self) -> Vec<Unchecked> {
        let all = self.unchecked.clone().into_iter();
        all.map(|((region, policy, why), buckets)| Unchecked { region, policy, buckets, why }).collect()
    }

    /// Whether some region could not be checked.
    fn lacks_region(&self) -> bool {
        self.unchecked.keys().any(|(region, ..)| region.is_some())
    }

    fn conclusion(&self) -> String {
        let Self { unbalanced, waiting, .. } = self;
        let checked = format!("checked {}", buckets(self.checked));
        let scope = match Vec::from_iter(&self.waiting_policies)[..] {
            [policy] => format!("--policy {policy}"),
            _ => "--all".into(),
        };
        match (unbalanced, waiting) {
            (0, _) if self.lacks_region() => {
                format!(
                    "{checked}: no difference, but not every region was read; audit again when all answer"
                )
            }
            (0, _) => format!("{checked}: the books balance"),
            (_, 0) => {
                format!("{checked}: {unbalanced} unbalanced, which needs no operator; audit again later")
            }
            _ => format!(
                "{checked}: {unbalanced} unbalanced, {waiting} waiting for \
                 `quorate withheld give-back {scope} --reason WHY`"
            ),
        }
    }
}

fn buckets(count: u64) -> String {
    format!("{count} bucket{}", if count == 1 { "" } else { "s" })
}

fn describe(Unchecked { region, policy, buckets: count, why }: &Unchecked) -> String {
    let (count, policy) = (buckets(*count), policy.as_deref().unwrap_or_default());
    match region {
        Some(region) => format!("not checked: {count} in {region}: {why}"),
        None => format!("not checked: {count} of `{policy}`: {why}"),
    }
}

fn cells(of: UnbalancedBucket) -> [String; 9] {
    let values = Vec::from_iter(of.values.iter().map(|(key, value)| format!("{key}={value}"))).join(" ");
    let amount = |tokens: i64| amount_text(of.unit.as_ref(), tokens);
    let [limit, corrected, used, difference] = [of.limit, of.corrected, of.used, of.difference].map(amount);
    let remaining = of.remaining.map_or("unknown".into(), amount);
    let how = format!("{}: {}", if of.goes_back_by_itself { "by itself" } else { "by hand" }, of.why);
    [of.policy, values, of.end.unwrap_or("-".into()), limit, corrected, used, remaining, difference, how]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_covers_all_policies_that_wait_for_an_operator() {
        let bucket = |policy: &str, goes_back_by_itself| UnbalancedBucket {
            policy: policy.into(),
            goes_back_by_itself,
            ..UnbalancedBucket::default()
        };
        let mut totals = Totals::default();
        for (found, advice) in [
            (bucket("a", true), "1 unbalanced, which needs no operator"),
            (bucket("b", false), "1 waiting for `quorate withheld give-back --policy b "),
            (bucket("c", false), "2 waiting for `quorate withheld give-back --all "),
        ] {
            totals.add(&AuditPage { unbalanced: vec![found], ..AuditPage::default() });
            assert!(totals.conclusion().contains(advice), "{}", totals.conclusion());
        }
    }
}
