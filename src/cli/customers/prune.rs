//! `quorate customers import --prune`: removes the registered customers that the imported file lacks. The
//! *money at stake* is the credit, quota and unbilled usage that their removal affects.

use super::file::Row;
use crate::cli::client::{self, AdminClient};
use crate::cli::table::escaped;
use anyhow::Context as _;
use quorate_server::admin::BATCH_MAX;
use quorate_server::state::{CustomersRemoved, MoneyState};
use reqwest::Method;
use serde::Deserialize;
use serde_json::json;
use std::collections::HashSet;

/// The most customer names, and the most lines about money, that a confirmation or a refusal prints. A dry
/// run prints all.
const LINES_MAX: usize = 20;

/// The flags of `import` that remove customers.
#[derive(Debug, clap::Args)]
#[group(id = "pruning")]
pub struct Args {
    /// Remove the customers that the file lacks
    #[arg(long)]
    pub prune: bool,
    /// Refuse to remove more than this many customers
    #[arg(long, value_name = "COUNT", requires = "prune")]
    max_removals: Option<usize>,
    /// Accept that the removed customers have up to this many tokens of credit, quota and usage. A lower
    /// limit without a sum is refused then, even with --yes
    #[arg(long, value_name = "TOKENS", requires = "prune")]
    max_at_stake: Option<u64>,
    /// Accept any money at stake, and a file without customers
    #[arg(long, requires = "prune")]
    yes: bool,
}

/// The registered customers that a file lacks.
#[derive(Default)]
pub(super) struct Pruning {
    /// The names of the customers to remove, sorted and in the form in which the cluster stores them.
    names: Vec<String>,
    /// What the removal would do, according to a dry run.
    pub expected: CustomersRemoved,
    is_file_empty: bool,
}

#[derive(Deserialize)]
struct Named {
    name: String,
}

impl Pruning {
    /// Finds the registered customers that the file's `rows` lack. Where the cluster stores a row's name only
    /// as a hash, `redacted` has that hash.
    pub(super) async fn find(
        admin: &AdminClient,
        rows: &[Row],
        redacted: Vec<String>,
    ) -> anyhow::Result<Self> {
        let (mut kept, mut names) = (HashSet::<String>::from_iter(redacted), Vec::new());
        for row in rows {
            kept.insert(serde_json::from_str::<Named>(&row.json)?.name);
        }
        super::pages(admin, None, |page| {
            names.extend(page.customers.into_iter().map(|of| of.name).filter(|name| !kept.contains(name)));
        })
        .await?;
        names.sort();
        let pruning = Self { names, expected: CustomersRemoved::default(), is_file_empty: rows.is_empty() };
        Ok(Self { expected: pruning.send(admin, ("dry_run", "1"), u64::MAX).await?, ..pruning })
    }

    /// A line for each of the first `most` customers, and up to `most` lines about the money at stake.
    pub(super) fn describe(&self, most: usize) -> String {
        let names = self.names.iter().map(|name| format!("would remove {}\n", escaped(name)));
        let more = self.names.len().saturating_sub(most);
        let more = (more > 0).then(|| format!("and {more} more, which --dry-run lists\n"));
        let money =
            self.expected.money.iter().map(|item| format!("money at stake: {}\n", escaped(&item.text)));
        names.take(most).chain(more).chain(money.take(most)).collect()
    }

    /// Why a non-interactive run with these flags must not remove the customers, if there is a reason.
    pub(super) fn reason_to_refuse(&self, args: &Args) -> Option<String> {
        let (count, money) = (self.names.len(), &self.expected.money);
        Some(match (args.max_removals, args.max_at_stake) {
            (Some(most), _) if count > most => format!("--max-removals {most}: this removes {count}"),
            (_, Some(most)) if MoneyState::exceed(money, most) => {
                format!("--max-at-stake {most}: more is at stake")
            }
            _ if args.yes || count == 0 => return None,
            _ if self.is_file_empty => "the file has no customers, so removing all needs --yes".into(),
            (_, None) if !money.is_empty() => {
                "money is at stake; check that the file is whole, and give --yes or --max-at-stake".into()
            }
            _ => return None,
        })
    }

    /// The most tokens that the operator accepts to have at stake, by the flags or by answering at a
    /// terminal. `None` if the removal is refused.
    pub(super) fn accepted(&self, args: &Args) -> anyhow::Result<Option<u64>> {
        let Some(reason_to_refuse) = self.reason_to_refuse(args) else {
            return Ok(Some(args.max_at_stake.unwrap_or(if args.yes { u64::MAX } else { 0 })));
        };
        let has_bounds = args.max_removals.is_some() || args.max_at_stake.is_some();
        if has_bounds || !client::is_interactive() {
            errln!("{}quorate: {reason_to_refuse}", self.describe(LINES_MAX));
            return Ok(None);
        }
        errln!("{}Remove these customers in every region? [y/N]", self.describe(LINES_MAX));
        Ok(client::is_confirmed()?.then_some(u64::MAX))
    }

    pub(super) async fn apply(
        &self,
        admin: &AdminClient,
        reason: &str,
        most: u64,
    ) -> anyhow::Result<CustomersRemoved> {
        let removed = self.send(admin, ("reason", reason), most).await;
        removed.context("the file is imported, but not all others are removed; this is safe to repeat")
    }

    /// Removes the customers in batches. `most` limits the tokens at stake in all batches together, so each
    /// batch may use only what the earlier ones have left.
    async fn send(
        &self,
        admin: &AdminClient,
        parameter: (&str, &str),
        most: u64,
    ) -> anyhow::Result<CustomersRemoved> {
        let mut total = CustomersRemoved::default();
        for names in self.names.chunks(BATCH_MAX) {
            let left = total.money.iter().fold(most, |left, item| left.saturating_sub(item.amount));
            let left = if most == u64::MAX { "any".to_owned() } else { left.to_string() };
            let request =
                admin.request(Method::POST, "customer-removals", &[parameter, ("max_at_stake", &left)]);
            let (_, done): (_, CustomersRemoved) =
                admin.send(client::with_json(request, &json!({ "names": names }))).await?;
            total.removed += done.removed;
            total.cancelled += done.cancelled;
            total.money.extend(done.money);
        }
        Ok(total)
    }
}
