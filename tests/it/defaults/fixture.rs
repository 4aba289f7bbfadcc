//! The quickstart's policy, and a daemon that has nothing else set.

use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;

/// The quickstart's, with a window that no test sees the end of.
pub const PLAN: &str = "policies:
  - { name: plan, domain: plan, match: [{ key: customer }], customer_key: customer, mode: approximate,
      limit: { quota: 1000, per: year }, plans: { pro: { quota: 1000000 } }, usage: { keep: 40d }, on_fault: serve }
";
pub const CREDIT: &str =
    "  - { name: credit, domain: credit, match: [{ key: customer }], customer_key: customer, mode: strict,
      limit: { quota: 0, per: never }, usage: { keep: 40d } }
";

pub async fn start(policies: &str) -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), policies)).await;
    (redis, daemon)
}

/// Writes a file beside the daemon's own, and returns its path.
pub fn write(daemon: &Daemon, name: &str, content: impl AsRef<[u8]>) -> String {
    let file = daemon.config_file().with_file_name(name);
    std::fs::write(&file, content).expect("the file is written");
    file.to_str().expect("a path").to_owned()
}
