//! The flags that choose an application's customers and policies.

use super::application::Business;
use super::command::quoted;
use anyhow::{bail, ensure};
use quorate::cli::customers::offline;
use quorate_checks::application::Offer;
use quorate_config::error::{did_you_mean, excerpt};
use quorate_quota::customers::CustomerTerms;
use quorate_quota::policy::Policy;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, Default, clap::Args)]
pub struct Files {
    /// Customers, as `quorate customers import` reads them. The application's get their plans and limits
    /// [default: each plan]
    #[arg(long, value_name = "FILE")]
    pub customers: Option<PathBuf>,
    /// Send requests only for these policies
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub policy: Vec<String>,
}

impl Files {
    pub fn business(&self, policies: &[Policy]) -> anyhow::Result<Business> {
        let names = Vec::from_iter(policies.iter().map(|policy| &*policy.name));
        if let Some(unknown) = self.policy.iter().find(|name| !names.contains(&name.as_str())) {
            bail!("--policy: there is no policy {}; {}", excerpt(unknown), did_you_mean(unknown, &names));
        }
        let customers = self.customers.as_deref().map(|path| read_customers(path, policies)).transpose()?;
        let terms = customers.into_iter().flat_map(BTreeMap::into_values).collect();
        Ok(Business { offer: Offer::new(policies, &self.policy)?, terms })
    }

    /// As they are written on a command line, each after a space.
    pub fn flags(&self) -> String {
        let customers = self.customers.as_deref().map(|path| format!(" --customers {}", quoted(path)));
        let policy = (!self.policy.is_empty()).then(|| format!(" --policy {}", self.policy.join(",")));
        customers.into_iter().chain(policy).collect()
    }
}

/// The terms of each customer in a file, by its name.
pub fn read_customers(path: &Path, policies: &[Policy]) -> anyhow::Result<BTreeMap<String, CustomerTerms>> {
    ensure!(
        policies.iter().any(|policy| policy.plans.is_some()),
        "{}: no policy has a `customer_key`; add one, or leave the customers out",
        path.display()
    );
    let customers = offline::read(path, policies)?;
    ensure!(
        !customers.is_empty(),
        "{}: it has no customers; add some, or leave the file out",
        path.display()
    );
    Ok(customers)
}
