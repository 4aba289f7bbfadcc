//! The settings of a run that come from the command line.

use quorate_bugs::Bug;
use std::path::PathBuf;

/// How to run a scenario.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The `quorate` binary, or `quorate-chaos` if a bug is planted.
    pub binary: PathBuf,
    /// A deliberate bug for all daemons.
    pub plant: Option<Bug>,
    /// Where to keep logs and data. `None` uses a temporary folder.
    pub folder: Option<PathBuf>,
    /// Use network namespaces.
    pub namespaces: bool,
    /// Keep the buckets in the daemons, without Redis.
    pub is_embedded: bool,
    /// Chooses followers and paces requests.
    pub seed: u64,
    /// The round of a soak, from 1.
    pub round: Option<usize>,
    /// Earlier rounds have used the cluster.
    pub is_used: bool,
    /// How often an application calls, as a percentage of its usual pace.
    pub load_percent: Option<i64>,
    /// The command line that repeats the run.
    pub replay: String,
    /// Show no progress.
    pub quiet: bool,
    /// Daemons log what they would in production, without debug lines.
    pub logs_less: bool,
}
