//! The settings and the imports of customers that several benchmarks start with.

use crate::support::daemon::{Daemon, quorate_within};
use std::time::Duration;

const IMPORTS_MAX: usize = 5;
const PATIENCE: Duration = Duration::from_secs(1_800);

/// The environment of a daemon that logs little, and waits for a busy Redis.
pub fn quiet() -> Vec<(String, String)> {
    let settings = [("QUORATE_LOG", "info"), ("QUORATE_STORE__REDIS__TIMEOUT", "5s")];
    settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
}

/// Gives the plan `pro` to so many customers, whose names are `prefix` and a number from 0 on.
pub async fn import_plans(daemon: &Daemon, prefix: &str, customers: u32) {
    import(daemon, "name,plan", (0..customers).map(|n| format!("{prefix}{n},pro"))).await;
}

/// Gives every second of the customers `c0`, `c1` and so on the plan `pro` and a month of its own.
pub async fn import_subscribers(daemon: &Daemon, customers: u32) {
    let rows = (0..customers).step_by(2).map(|n| format!("c{n},pro,2026-01-{:02}", n % 28 + 1));
    import(daemon, "name,plan,anchor", rows).await;
}

async fn import(daemon: &Daemon, columns: &str, rows: impl Iterator<Item = String>) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = folder.path().join("customers.csv").display().to_string();
    let rows: String = rows.map(|row| row + "\n").collect();
    std::fs::write(&file, format!("{columns}\n{rows}")).expect("the folder is writable");
    let command = ["customers", "import", &file, "--admin", &daemon.admin().url()];
    // On a busy machine an import may time out, and is safe to repeat.
    for _ in 0..IMPORTS_MAX {
        let output = quorate_within(&command, PATIENCE).await;
        if output.status.success() {
            return;
        }
        eprintln!("An import failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    panic!("the import failed {IMPORTS_MAX} times");
}
