//! `quorate ratelimit`, also started as `/bin/ratelimit`: runs the daemon as a drop-in replacement for
//! envoyproxy/ratelimit, configured by that service's environment variables.

use super::out::EXIT_NO;
use super::{client, serve};
use quorate_config::{Config, ConfigError, ratelimit_env};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

/// The path that Quorate's container image always sets in `QUORATE_CONFIG`, whether or not a file is mounted
/// there.
const IMAGE_CONFIG: &str = "/etc/quorate/region.yaml";
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Run in the place of envoyproxy/ratelimit, configured by its environment variables.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// A region file, which wins over that service's variables
    #[arg(long, value_name = "FILE", env = "QUORATE_CONFIG")]
    pub config: Option<PathBuf>,
    /// Only ask the running daemon's /healthcheck; exit code 1 means unhealthy
    #[arg(long)]
    pub probe: bool,
    /// That service ignores its arguments, and some deployments pass it a few.
    #[arg(hide = true, allow_hyphen_values = true)]
    pub ignored: Vec<OsString>,
}

/// Rewrites the command lines with which containers start envoyproxy/ratelimit into `quorate ratelimit`.
#[must_use]
pub fn redirect(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let is_ratelimit = |word: &OsString| Path::new(word).ends_with("ratelimit");
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    // Detect Quorate's image, run with its default command in a container that is configured for
    // envoyproxy/ratelimit.
    let is_swapped_image = matches!(&arguments[..], [_, command] if command == "serve")
        && variable("REDIS_URL").is_some()
        && variable("QUORATE_CONFIG").is_some_and(|file| is_missing_image_config(&file));
    if let Some(last) = arguments.iter().take(2).position(is_ratelimit).or(is_swapped_image.then_some(1)) {
        arguments.splice(..=last, ["quorate", "ratelimit"].map(OsString::from));
    }
    arguments
}

fn is_missing_image_config(file: &Path) -> bool {
    file == Path::new(IMAGE_CONFIG) && !file.exists()
}

/// Runs the daemon.
///
/// # Errors
/// It cannot start.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let file = args.config.clone().filter(|file| !is_missing_image_config(file));
    let own = file.clone();
    let load = move || -> Result<_, ConfigError> {
        ratelimit_env::load(own.as_deref(), &std::env::vars_os().collect::<Vec<_>>())
    };
    let (config, mut notes) = load()?;
    if args.probe {
        return probe(&config);
    }
    notes.extend(args.ignored.iter().map(|argument| format!("the argument {argument:?} is not used")));
    let is_standalone = config.ratelimit.as_ref().is_some_and(|options| options.standalone);
    anyhow::ensure!(
        !is_standalone || config.gateway.is_some(),
        "`policies` names a policy file, which needs a `cluster`; add one"
    );
    serve::start(config, file, &notes, Arc::new(move || Ok(load()?.0)))
}

fn probe(config: &Config) -> anyhow::Result<ExitCode> {
    let tls = quorate_os::tls::client(None)?;
    let http = reqwest::Client::builder()
        .no_proxy()
        .tls_backend_preconfigured(tls)
        .timeout(PROBE_TIMEOUT)
        .build()?;
    // A container may have no IPv6 loopback.
    let url = format!("http://{}/healthcheck", config.listen.http).replace("[::]", "127.0.0.1");
    let answer = client::runtime()?.block_on(async { http.get(url).send().await });
    Ok(ExitCode::from(if answer.is_ok_and(|answer| answer.status().is_success()) { 0 } else { EXIT_NO }))
}
