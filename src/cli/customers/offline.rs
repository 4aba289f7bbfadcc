//! Reads a file of customers as an import would, but checks it against a policy file instead of a running
//! cluster.

use super::file::{self, Fault};
use super::import::{self, FAULTS_MAX};
use crate::cli::table::escaped;
use anyhow::anyhow;
use quorate_config::customers::{FieldError, patched};
use quorate_config::{NotText, to_text};
use quorate_quota::customers::{Catalogue, CustomerTerms};
use quorate_quota::policy::Policy;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;

/// Reads each customer's terms (its plan, own limits, anchor and suspension), by its name.
///
/// # Errors
/// The file is unreadable, or a cluster with these `policies` would refuse some of its rows.
pub fn read(path: &Path, policies: &[Policy]) -> anyhow::Result<BTreeMap<String, CustomerTerms>> {
    let unreadable =
        |NotText { line, .. }| anyhow!("{}:{line}: this is not UTF-8 text; save it so", path.display());
    let text = to_text(&import::read(path)?).map_err(unreadable)?;
    let catalogue = Catalogue::of(policies);
    let (rows, mut faults) = file::parse(
        &text,
        &Vec::from_iter(catalogue.limits.keys().map(|name| &**name)),
        &file::ColumnChoice::default(),
    );
    let mut customers = BTreeMap::new();
    for row in rows {
        let mut fields: Value = serde_json::from_str(&row.json)?;
        // Without a cluster there is no current time, so a change that a row schedules counts as already in
        // force.
        fields.as_object_mut().into_iter().for_each(|all| all.retain(|key, _| key != "at" && key != "until"));
        let name = fields["name"].as_str().unwrap_or_default();
        match patched((name, None), CustomerTerms::default(), &fields, &catalogue) {
            Ok(terms) => drop(customers.insert(name.to_owned(), terms)),
            Err(_) if faults.len() >= FAULTS_MAX => break,
            Err(FieldError { path, error }) => {
                faults.push(Fault { line: row.line, text: format!("`{}` {error}", path.join(".")) });
            }
        }
    }
    faults.sort_by_key(|fault| fault.line);
    let shown = |Fault { line, text }: &Fault| format!("{}:{line}: {}", path.display(), escaped(text));
    anyhow::ensure!(faults.is_empty(), Vec::from_iter(faults.iter().take(FAULTS_MAX).map(shown)).join("\n"));
    Ok(customers)
}
