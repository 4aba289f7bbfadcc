//! `quorate customers statement`: prints monthly statements of prepaid credit.

use crate::cli::client::AdminClient;
use crate::cli::table::table;
use crate::cli::usage;
use quorate_server::state::{CreditStatement, StatementPage, amount_text};
use reqwest::Method;

/// The arguments of `statement`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The value of the policies' `customer_key` [default: all customers]
    pub name: Option<String>,
    /// Only this policy
    #[arg(long, value_name = "NAME")]
    pub policy: Option<String>,
    /// Only this month of UTC, such as 2027-03
    #[arg(long, value_name = "MONTH", conflicts_with_all = ["from", "to"])]
    pub month: Option<String>,
    /// The first month
    #[arg(long, value_name = "MONTH")]
    pub from: Option<String>,
    /// The last month
    #[arg(long, value_name = "MONTH")]
    pub to: Option<String>,
    /// Print CSV
    #[arg(long, conflicts_with = "json")]
    pub csv: bool,
    /// Print a line of JSON for each balance and month
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(admin: &AdminClient, args: &Args) -> anyhow::Result<()> {
    let path = args.name.as_deref().map_or("statements".into(), |name| super::path(name) + "/statement");
    let [from, to] = [&args.from, &args.to].map(|month| month.as_ref().or(args.month.as_ref()));
    let named = [("policy", args.policy.as_ref()), ("from", from), ("to", to)];
    let query = Vec::from_iter(named.into_iter().filter_map(|(name, value)| Some((name, value?.as_str()))));
    let request = |more: &[(&str, &str)]| admin.request(Method::GET, &path, &[&query, more].concat());
    if args.csv {
        let whole = request(&[("format", "csv")]).timeout(usage::SCAN_TIMEOUT);
        return usage::print_export(admin.accepted(admin.answer(whole).await?).await?).await.map(drop);
    }
    let (mut after, mut has_any) = (None::<String>, false);
    loop {
        let paging = Vec::from_iter(after.as_deref().map(|after| ("after", after)));
        let (_, StatementPage { statements, next }) = admin.send(request(&paging)).await?;
        has_any |= !statements.is_empty();
        if args.json {
            statements.iter().for_each(|row| outln!("{}", serde_json::to_string(row).unwrap_or_default()));
        } else if !statements.is_empty() {
            out!("{}", table(COLUMNS, statements.iter().map(cells)));
        }
        after = next;
        if after.is_none() {
            if !has_any {
                errln!("no credit has a statement for these months");
            }
            return Ok(());
        }
    }
}

const COLUMNS: [&str; 11] = [
    "CUSTOMER",
    "POLICY",
    "MONTH",
    "OPENING",
    "BOUGHT",
    "GRANTED",
    "TAKEN BACK",
    "SPENT",
    "OF WHICH DATED",
    "EXPIRED",
    "CLOSING",
];

fn cells(of: &CreditStatement) -> [String; 11] {
    let [opening, bought, granted, taken_back, spent, dated, _, expired, closing] =
        of.amounts().map(|tokens| amount_text(of.unit.as_ref(), tokens));
    let policy = format!("{} {}", of.policy, of.values_text()).trim_end().to_owned();
    let month = if of.is_final { of.month.clone() } else { format!("{}, so far", of.month) };
    [of.customer.clone(), policy, month, opening, bought, granted, taken_back, spent, dated, expired, closing]
}
