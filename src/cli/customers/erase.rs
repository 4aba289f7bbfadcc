//! `quorate customers erase`: deletes a customer's name and data from the cluster, after showing what would
//! be lost.

use crate::cli::client::{self, AdminClient};
use crate::cli::table::escaped;
use quorate_server::state::CustomerErased;
use reqwest::Method;
use std::process::ExitCode;

/// The arguments of `erase`.
#[derive(Debug, clap::Args)]
pub struct Erase {
    /// The value of the policies' `customer_key`
    pub name: String,
    /// Accept that unbilled usage and unspent credit are lost, and do not ask a terminal
    #[arg(long)]
    pub yes: bool,
    /// Only say what would be lost
    #[arg(long)]
    pub dry_run: bool,
    /// The reason, for the audit trail, which outlasts the customer
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub reason: String,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(admin: &AdminClient, args: &Erase) -> anyhow::Result<ExitCode> {
    let (path, name) = (super::path(&args.name) + "/erase", escaped(&args.name));
    let send = |dry_run: bool, accepts: bool| {
        let (dry_run, most) = (if dry_run { "1" } else { "0" }, if accepts { "any" } else { "0" });
        let query = [("reason", &*args.reason), ("dry_run", dry_run), ("max_at_stake", most)];
        admin.send::<CustomerErased>(admin.request(Method::POST, &path, &query))
    };
    let asks = !(args.yes || args.dry_run) && client::is_interactive();
    if asks {
        let (_, plan) = send(true, false).await?;
        errln!("{}Erase {name} for good, in every region? [y/N]", losses(&plan));
        if !client::is_confirmed()? {
            errln!("nothing was erased");
            return Ok(ExitCode::FAILURE);
        }
    }
    let (text, erased) = send(args.dry_run, asks || args.yes).await?;
    out!("{}", if args.json { text + "\n" } else { describe(&name, &erased) });
    Ok(ExitCode::SUCCESS)
}

fn losses(erased: &CustomerErased) -> String {
    erased.money.iter().map(|item| format!("  money at stake: {}\n", escaped(&item.text))).collect()
}

fn describe(name: &str, erased: &CustomerErased) -> String {
    let rows = if erased.rows == 1 { "1 row".into() } else { format!("{} rows", erased.rows) };
    let (is, will) = if erased.dry_run { ("would be", "would") } else { ("is", "will") };
    let mut text = format!("{name} {is} erased, with {rows} of usage\n{}", losses(erased));
    text += &format!("the last copy {will} be gone by {}\n", escaped(&erased.gone_by));
    if !erased.waits_for.is_empty() {
        let away = erased.waits_for.join(", ");
        text += &format!("  but in {} only after it is back, with its Redis\n", escaped(&away));
    }
    text += "Quorate cannot erase the name from:\n";
    text.extend(erased.out_of_reach.iter().map(|place| format!("  {}\n", escaped(place))));
    match (erased.dry_run, erased.money.is_empty()) {
        (true, true) => text + "this was a dry run, so nothing was erased\n",
        (true, false) => text + "this was a dry run, so nothing was erased; a script needs --yes\n",
        (false, _) => text,
    }
}
