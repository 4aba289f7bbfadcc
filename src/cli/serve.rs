//! `quorate serve`: runs one region's daemon, and handles its signals.

use super::notify::ServiceManager;
use super::out::{EXIT_ERROR, EXIT_NO};
use crate::node::{self, Node};
use anyhow::Context as _;
use quorate_config::{self as config, Config, ConfigError, LogFormat, Role};
use quorate_quota::policy::STANDBY_SUFFIX;
use quorate_telemetry::{self as telemetry, Telemetry};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Run one region's daemon until SIGTERM or SIGINT, then drain; a second signal stops it at once. SIGHUP
/// reloads the log filter, certificates and tokens, and applies a changed policy file.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The region's configuration
    #[arg(long, value_name = "FILE", env = "QUORATE_CONFIG")]
    pub config: PathBuf,
}

/// Runs the daemon.
///
/// # Errors
/// It cannot start.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let file = args.config.clone();
    match config::load(&file) {
        Ok(config) => start(config, Some(file.clone()), &[], Arc::new(move || config::load(&file))),
        Err(error) => Ok(refuse(&error)),
    }
}

/// Loads the settings again, for SIGHUP.
pub(super) type Reload = Arc<dyn Fn() -> Result<Config, ConfigError> + Send + Sync>;

/// Checks the file of default settings for a gateway's policies. A daemon that follows a gateway does not
/// start if that file is invalid.
fn check_defaults(config: &Config) -> Result<(), ConfigError> {
    let file = config.gateway.as_ref().and_then(|gateway| gateway.defaults.as_deref());
    file.map_or(Ok(()), |file| config::envoy_ratelimit::Defaults::load(file, None).map(drop))
}

/// Runs a daemon until it has stopped. `notes` are warnings about its settings.
pub(super) fn start(
    config: Config,
    file: Option<PathBuf>,
    notes: &[String],
    reload: Reload,
) -> anyhow::Result<ExitCode> {
    check_defaults(&config)?;
    let regions = config.cluster.serving();
    let load = |file| config::policies::load(file, Some(&regions));
    let policies = match config.policies.as_deref().map(load).transpose() {
        Ok(policies) => policies.unwrap_or_default(),
        Err(error) => return Ok(refuse(&error)),
    };
    let telemetry = telemetry::init(&telemetry_options(&config))?;
    for file in config.policies.iter().chain(&file) {
        config::warnings::of_file(file).to_string().lines().for_each(|line| quorate_logging::warn!("{line}"));
    }
    if let Some(file) = &file {
        let warnings = config::former_defaults::of_file(file, &config, node::is_upgrading(&config.data_dir));
        warnings.to_string().lines().for_each(|line| quorate_logging::warn!("{line}"));
    }
    if let Some(Err(why)) = config.telemetry.log_filter.as_deref().map(quorate_logging::filter::normalize) {
        quorate_logging::warn!(why, "`telemetry.log_filter` is ignored");
    }
    notes.iter().for_each(|note| quorate_logging::warn!("{note}"));
    let runtime = control_runtime()?;
    let done = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
        let mut hang_up = signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?;
        let mut manager = ServiceManager::from_env().unwrap_or_else(|error| {
            quorate_logging::warn!(%error, "cannot notify systemd");
            ServiceManager::default()
        });
        let drain_time = config.drain_wait + config.drain_within;
        let node = tokio::select! {
            node = Node::start(config, policies) => node?,
            // The start may wait a long time for an operator to add the region.
            never = starting(&mut manager) => match never {},
            signalled = stop_signal(&mut terminate) => return signalled.map(|()| ExitCode::SUCCESS),
        };
        until_stopped(&reload, &node, &telemetry, &mut manager, &mut terminate, &mut hang_up).await?;
        manager.stopping(drain_time);
        tokio::select! {
            () = node.drain() => Ok(ExitCode::SUCCESS),
            Ok(()) = stop_signal(&mut terminate) => {
                quorate_logging::warn!("second signal: stopping at once; leases will expire");
                Ok(ExitCode::from(EXIT_ERROR))
            }
        }
    });
    telemetry.shutdown();
    done
}

/// The runtime for Raft, lease renewal, the admin API and calls between regions. Callers' requests never run
/// on it.
pub(super) fn control_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("control")
        .enable_all()
        .build()
        .context("cannot start the control runtime")
}

pub(super) fn telemetry_options(config: &Config) -> telemetry::TelemetryOptions {
    telemetry::TelemetryOptions {
        region: config.region.to_string(),
        instance: match config.role {
            Role::Standby => format!("{}{STANDBY_SUFFIX}", config.region),
            // A region may have many replicas or standalone daemons, so each gets a random suffix.
            _ if config.role == Role::Replica || config.ratelimit.is_some() => {
                format!("{}-{:016x}", config.region, rand::random::<u64>())
            }
            _ => config.region.to_string(),
        },
        cluster: config.cluster.name.to_string(),
        log: match config.telemetry.log {
            LogFormat::Text => telemetry::LogFormat::Text,
            LogFormat::Json => telemetry::LogFormat::Json,
        },
        log_filter: config.telemetry.log_filter.as_deref().map(str::to_owned),
        otlp: config.telemetry.otlp.as_deref().map(str::to_owned),
        sampling_ppm: config.telemetry.sampling_ppm,
    }
}

/// Prints each configuration error on its own line and returns the exit code.
fn refuse(error: &ConfigError) -> ExitCode {
    errln!("{error}");
    ExitCode::from(match error {
        ConfigError::Invalid(_) => EXIT_NO,
        ConfigError::Unreadable { .. } => EXIT_ERROR,
    })
}

/// Keeps systemd from timing the daemon out while it starts.
async fn starting(manager: &mut ServiceManager) -> std::convert::Infallible {
    loop {
        manager.due().await;
        manager.report(vec!["it is starting, or waiting to be added to the cluster".into()]);
    }
}

async fn until_stopped(
    reload: &Reload,
    node: &Node,
    telemetry: &Telemetry,
    manager: &mut ServiceManager,
    terminate: &mut Signal,
    hang_up: &mut Signal,
) -> anyhow::Result<()> {
    loop {
        tokio::select! {
            signalled = stop_signal(terminate) => return signalled,
            why = node.failed() => anyhow::bail!("{why}"),
            () = manager.due() => manager.report(node.not_ready()),
            _ = hang_up.recv() => {
                manager.reloading();
                let filter = reload_filter(Arc::clone(reload), telemetry).await;
                let tls = node.reload().map_err(|error| error.to_string());
                match filter.and(tls) {
                    Ok(()) => quorate_logging::info!("reloaded the log filter, certificates and tokens"),
                    Err(why) => quorate_logging::warn!(why, "SIGHUP: a setting could not be reloaded and keeps its previous value"),
                }
                manager.reloaded();
            }
        }
    }
}

/// Resolves at the next SIGTERM or SIGINT.
pub(super) async fn stop_signal(terminate: &mut Signal) -> anyhow::Result<()> {
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        stopped = tokio::signal::ctrl_c() => stopped.context("cannot listen for SIGINT"),
    }
}

/// Reloads the log filter, the only setting in the region file that can change at run time.
async fn reload_filter(reload: Reload, telemetry: &Telemetry) -> Result<(), String> {
    let config = tokio::task::spawn_blocking(move || reload()).await.map_err(|e| e.to_string())?;
    let config = config.map_err(|error| error.to_string())?;
    telemetry.reload(config.telemetry.log_filter.as_deref()).map_err(|error| error.to_string())
}
