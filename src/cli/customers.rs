//! `quorate customers`: shows, changes, restarts, removes, erases or imports customers.

mod activity;
mod erase;
mod file;
mod import;
pub mod offline;
mod prune;
mod scheduled;
mod statement;

use super::client::{self, AdminClient};
use super::denials;
use super::table::{escaped, table};
use encoding_rs::Encoding;
use quorate_server::state::{
    CustomerActivity, CustomerHistoryEntry, CustomerPage, CustomerState, CustomersChanged, UnitState,
    amount_text,
};
use reqwest::Method;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

/// Show, change or import customers.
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
    /// Register a customer, or change what the flags name
    Set(Set),
    /// Cancel scheduled changes. One that has begun is then not taken back
    Cancel(scheduled::Cancel),
    /// Show a customer, its scheduled changes, its balances, its denials of the last hour and its history
    Show {
        /// The value of the policies' `customer_key`
        name: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show the balances and denials of any name, registered or not
    Activity {
        /// The value of the policies' `customer_key`
        name: String,
        /// Denials since this time, such as 2026-03-17, in place of the last hour's. They last 14 days
        #[arg(long, value_name = "TIME")]
        from: Option<String>,
        /// Denials before this time, in place of the last hour's
        #[arg(long, value_name = "TIME")]
        to: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// End a customer's running calendar windows, and begin full ones now, once for each id
    Restart {
        /// The value of the policies' `customer_key`
        name: String,
        /// Makes a repeat do nothing, such as the number of a subscription
        #[arg(long, value_name = "TEXT")]
        id: String,
        /// The reason, for the audit trail
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        reason: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show prepaid credit by month: what was bought, granted, spent and has expired
    Statement(statement::Args),
    /// List the customers
    List {
        /// Only those with this plan
        #[arg(long, value_name = "NAME")]
        plan: Option<String>,
        /// Print a line of JSON for each, which `import` reads
        #[arg(long)]
        json: bool,
    },
    /// Remove a customer. It keeps its counts, and gets the policies' own limits
    Remove {
        /// The value of the policies' `customer_key`
        name: String,
        /// The reason, for the audit trail
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// Remove a name, its usage and its notes from all that Quorate keeps. It cannot be undone
    Erase(erase::Erase),
    /// Register or change the customers of a CSV or JSON Lines file. A fault in any row changes nothing
    Import {
        /// The file, or - for standard input
        file: PathBuf,
        /// The file's encoding, such as windows-1252 or shift_jis. A byte order mark wins over it
        #[arg(long, value_name = "NAME", default_value = "utf-8", value_parser = encoding)]
        encoding: &'static Encoding,
        /// The columns to read.
        #[command(flatten)]
        columns: file::ColumnChoice,
        /// What to do about customers that the file lacks.
        #[command(flatten)]
        prune: prune::Args,
        /// Only check the file, and list whom --prune would remove
        #[arg(long)]
        dry_run: bool,
        /// The reason, for the audit trail
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
}

/// The arguments of `set`. An empty value removes its setting.
#[derive(Debug, clap::Args)]
pub struct Set {
    /// The value of the policies' `customer_key`
    pub name: String,
    /// One of the policies' `plans`; free or "" for none
    #[arg(long, value_name = "NAME")]
    pub plan: Option<String>,
    /// Its windows begin on this day and at this hour, such as 2026-03-17; "" for the calendar's
    #[arg(long, value_name = "TIME")]
    pub anchor: Option<String>,
    /// Its own limit, such as tokens=5000 or "requests=10/s, burst 20"; tokens= removes it
    #[arg(long, value_name = "POLICY=AMOUNT")]
    pub limit: Vec<String>,
    /// Deny all of its checks
    #[arg(long, conflicts_with = "resume")]
    pub suspend: bool,
    /// End its suspension
    #[arg(long)]
    pub resume: bool,
    /// Make the change later: at a time such as 2026-04-01, or at period-end
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Take the change back at a time such as 2026-04-01T18:00, or at period-end
    #[arg(long, value_name = "TIME")]
    pub until: Option<String>,
    /// The reason, for the audit trail
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Runs the command.
///
/// # Errors
/// The arguments are invalid, or the daemon is unreachable or refuses.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let admin = args.admin.connect()?;
    client::block_on(async {
        match &args.action {
            Action::Set(set) => change(&admin, set).await?,
            Action::Cancel(args) => return scheduled::cancel(&admin, args).await,
            Action::Show { name, json } => show(&admin, name, *json, None).await?,
            Action::Activity { name, from, to, json } => {
                let range = [("from", from), ("to", to)].into_iter();
                let range: Vec<_> = range.filter_map(|(key, time)| Some((key, time.as_deref()?))).collect();
                let request = admin.request(Method::GET, &(path(name) + "/activity"), &range);
                let (text, answer): (_, CustomerActivity) = admin.send(request).await?;
                let when = match (&answer.from, to) {
                    _ if range.is_empty() => activity::LAST_HOUR.to_owned(),
                    (Some(from), None) => format!("since {from}"),
                    (Some(from), Some(to)) => format!("since {from} and before {to}"),
                    (None, _) => anyhow::bail!(
                        "this daemon keeps only the last hour's denials; upgrade it, or leave out --from and --to"
                    ),
                };
                // A name that is no customer may still be the value of another key, such as an address.
                if answer.unknown && !json {
                    let query = [&range[..], &[("tenant", name)]].concat();
                    if let Ok((_, report)) = denials::fetch(&admin, &query).await
                        && !report.denials.is_empty()
                    {
                        out!(
                            "{} is no customer, but other limits know it:\n{}",
                            escaped(name),
                            denials::describe_selected(&report)
                        );
                        return Ok(ExitCode::SUCCESS);
                    }
                }
                let described = || activity::describe(&answer, &when) + &history(&answer.history);
                out!("{}", if *json { text + "\n" } else { described() });
                if answer.unknown {
                    errln!(
                        "{} is not registered, and has no usage and no denials {when}; check the spelling, or ask `quorate denials` about keys that name no customer",
                        escaped(name)
                    );
                    return Ok(ExitCode::FAILURE);
                }
            }
            Action::Restart { name, id, reason, json } => {
                let request = admin.request(Method::POST, &(path(name) + "/restart"), &[]);
                let request = client::with_json(request, &json!({ "id": id, "reason": reason }));
                let (_, CustomerState { repeated, .. }) = admin.send(request).await?;
                if repeated == Some(true) {
                    print_note(
                        *json,
                        &format!("nothing was restarted: the id {} was used before", escaped(id)),
                    );
                }
                show(&admin, name, *json, repeated).await?;
            }
            Action::Statement(args) => statement::run(&admin, args).await?,
            Action::List { plan, json } => list(&admin, plan.as_deref(), *json).await?,
            Action::Remove { name, reason } => {
                let query = [("reason", reason.as_deref().unwrap_or_default())];
                let request = admin.request(Method::DELETE, &path(name), &query);
                let (_, CustomersChanged { cancelled, .. }) = admin.send(request).await?;
                outln!("{} is removed", escaped(name));
                scheduled::warn_of_cancelled(cancelled, false);
            }
            Action::Erase(args) => return erase::run(&admin, args).await,
            Action::Import { file, encoding, columns, prune, dry_run, reason } => {
                return import::run(
                    &admin,
                    (file, *encoding, columns),
                    prune,
                    *dry_run,
                    reason.as_deref().unwrap_or_default(),
                )
                .await;
            }
        }
        Ok(ExitCode::SUCCESS)
    })
}

fn encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    let known = Encoding::for_label_no_replacement(name.as_bytes());
    known.ok_or("write a name such as utf-8, windows-1252, iso-8859-2 or shift_jis")
}

fn path(name: &str) -> String {
    format!("customers/{}", client::segment(name))
}

async fn change(admin: &AdminClient, set: &Set) -> anyhow::Result<()> {
    let value = |text: &str| if text.is_empty() { Value::Null } else { text.into() };
    let limits: Map<_, _> = client::pairs(&set.limit)?
        .into_iter()
        .map(|(policy, amount)| (policy.to_owned(), value(amount)))
        .collect();
    let fields = [
        ("name", Some(set.name.as_str().into())),
        ("plan", set.plan.as_deref().map(value)),
        ("anchor", set.anchor.as_deref().map(value)),
        ("suspended", (set.suspend || set.resume).then_some(set.suspend.into())),
        ("limits", Some(limits.into())),
        ("at", set.at.as_deref().map(Into::into)),
        ("until", set.until.as_deref().map(Into::into)),
    ];
    let fields: Map<_, _> =
        fields.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
    let request =
        admin.request(Method::POST, "customers", &[("reason", set.reason.as_deref().unwrap_or_default())]);
    let sent =
        admin.send::<CustomersChanged>(client::with_json(request, &json!({ "customers": [fields] }))).await;
    let (_, changed) =
        sent.map_err(|error| anyhow::Error::msg(format!("{error:#}").replace("#/customers/0/", "")))?;
    if changed.added > 0 {
        errln!(
            "{} was not registered before, and is now; `customers remove` undoes that",
            escaped(&set.name)
        );
    } else if changed.unchanged > 0 {
        print_note(
            set.json,
            &format!("nothing was changed: {} has these settings already", escaped(&set.name)),
        );
    }
    scheduled::warn_of_cancelled(changed.cancelled, false);
    show(admin, &set.name, set.json, None).await
}

/// Prints a `line` for people: to standard error if standard output has JSON.
fn print_note(json: bool, line: &str) {
    if json { errln!("{line}") } else { outln!("{line}") }
}

/// Whether the cluster knows nothing of this customer name: no registration, history, usage or recent
/// denials.
pub(super) async fn is_unknown(admin: &AdminClient, name: &str) -> anyhow::Result<bool> {
    let request = admin.request(Method::GET, &(path(name) + "/activity"), &[]);
    Ok(admin.send::<CustomerActivity>(request).await?.1.unknown)
}

fn history(entries: &[CustomerHistoryEntry]) -> String {
    let line = |CustomerHistoryEntry { at, change, by, reason, .. }: &CustomerHistoryEntry| {
        format!("  {} {}\n", at.as_deref().unwrap_or_default(), attributed(change, by, reason))
    };
    entries.iter().map(line).collect()
}

fn attributed(change: &str, by: &str, reason: &str) -> String {
    let parts =
        [("", change), (", by ", by), (": ", reason)].into_iter().filter(|(_, text)| !text.is_empty());
    escaped(&String::from_iter(parts.flat_map(|(lead, text)| [lead, text])))
}

/// Prints a customer. After `customers restart`, the JSON also says whether that request `repeated` an
/// earlier one's id.
async fn show(admin: &AdminClient, name: &str, json: bool, repeated: Option<bool>) -> anyhow::Result<()> {
    let (text, customer): (_, CustomerState) =
        admin.send(admin.request(Method::GET, &path(name), &[])).await?;
    if json {
        let restarted = repeated.map(|_| serde_json::to_string(&CustomerState { repeated, ..customer }));
        outln!("{}", restarted.transpose()?.unwrap_or(text));
        return Ok(());
    }
    let [name, plan, anchor, state, _] = cells(&customer, &BTreeMap::new());
    outln!("{}: {state}, plan {plan}, anchor {anchor}", escaped(&name));
    for (policy, amount) in &customer.in_force {
        let whose = if customer.limits.contains_key(policy) { " (its own)" } else { "" };
        let balance = customer.balances.iter().flatten().find(|balance| balance.policy == *policy);
        outln!(
            "  {policy}: {}{whose}",
            limit_text(amount, balance.and_then(|balance| balance.unit.as_ref()))
        );
    }
    out!("{}{}", scheduled::describe(&customer.scheduled), history(&customer.history));
    if let CustomerState {
        balances: Some(balances),
        denials: Some(denials),
        incomplete: Some(incomplete),
        ..
    } = customer
    {
        let activity = CustomerActivity { balances, denials, incomplete, ..CustomerActivity::default() };
        out!("\n{}", activity::describe(&activity, activity::LAST_HOUR));
    }
    Ok(())
}

/// Reads the registered customers page by page.
async fn pages(
    admin: &AdminClient,
    plan: Option<&str>,
    mut read: impl FnMut(CustomerPage),
) -> anyhow::Result<()> {
    let mut after: Option<String> = None;
    loop {
        let query = [("limit", Some("10000")), ("plan", plan), ("after", after.as_deref())];
        let query: Vec<_> = query.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        let (_, page): (_, CustomerPage) =
            admin.send(admin.request(Method::GET, "customers", &query)).await?;
        after.clone_from(&page.next);
        read(page);
        if after.is_none() {
            return Ok(());
        }
    }
}

async fn list(admin: &AdminClient, plan: Option<&str>, json: bool) -> anyhow::Result<()> {
    let print = |CustomerPage { customers, units, .. }| {
        if json {
            out!(
                "{}",
                customers
                    .iter()
                    .map(|row| serde_json::to_string(row).unwrap_or_default() + "\n")
                    .collect::<String>()
            );
        } else {
            out!(
                "{}",
                table(
                    ["NAME", "PLAN", "ANCHOR", "STATE", "OWN LIMITS"],
                    customers.iter().map(|customer| cells(customer, &units))
                )
            );
        }
    };
    pages(admin, plan, print).await
}

fn cells(customer: &CustomerState, units: &BTreeMap<String, UnitState>) -> [String; 5] {
    let [plan, anchor] =
        [&customer.plan, &customer.anchor].map(|text| text.clone().unwrap_or_else(|| "none".into()));
    let state = if customer.suspended { "suspended" } else { "active" };
    [customer.name.clone(), plan, anchor, state.into(), limits_text(&customer.limits, units)]
}

fn limits_text(limits: &BTreeMap<String, Value>, units: &BTreeMap<String, UnitState>) -> String {
    limits
        .iter()
        .map(|(policy, amount)| format!("{policy}={}", limit_text(amount, units.get(policy))))
        .collect::<Vec<_>>()
        .join("; ")
}

/// Formats a customer's limit. Without a `unit`, it has the form that `--limit` takes.
fn limit_text(amount: &Value, unit: Option<&UnitState>) -> String {
    let shown = |tokens: Option<u64>| amount_text(unit, tokens.unwrap_or(0));
    match amount["rate"].as_str().and_then(|rate| rate.split_once('/')) {
        Some((rate, per)) => {
            format!("{}/{per}, burst {}", shown(rate.parse().ok()), shown(amount["burst"].as_u64()))
        }
        None => shown(amount.get("quota").unwrap_or(&amount["concurrent"]).as_u64()),
    }
}

/// The JSON that an import would send for each row of this file.
#[cfg(any(test, fuzzing))]
pub(crate) fn parse_rows_for_fuzzing(bytes: &[u8]) -> Vec<Box<str>> {
    file::parse(&String::from_utf8_lossy(bytes), &["tokens-month"], &file::ColumnChoice::default())
        .0
        .into_iter()
        .map(|row| row.json)
        .collect()
}
