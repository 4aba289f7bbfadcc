//! Watches all *sources* of a gateway's rate limit configuration: folders and xDS servers. The operator's
//! *defaults* file adds to their policies the settings that the gateway's format lacks, such as the mode.

use super::source::{SizeCheck, SourcePublisher, SourceState};
use super::{folder, xds};
use quorate_config::envoy_ratelimit::Defaults;
use quorate_config::{Gateway, GatewaySource};
use quorate_os::tls::WatchedFiles;
use quorate_quota::policy::RegionName;
use std::path::PathBuf;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The current policies of all configuration sources, with the operator's defaults applied.
#[derive(Clone, Debug, Default)]
pub struct Followed {
    pub sources: Vec<SourceState>,
    /// Why the newest defaults file is not in use.
    pub defaults_problem: Option<String>,
}

/// Follows the gateway's folders and xDS servers until it is dropped.
#[derive(Debug)]
pub struct GatewayFollower {
    sources: Vec<watch::Receiver<SourceState>>,
    defaults_file: Option<(PathBuf, WatchedFiles)>,
    /// The last valid content of the defaults file. Until there is one, no policies are passed on, since
    /// their modes would be wrong.
    defaults: Option<Defaults>,
    defaults_problem: Option<String>,
    /// The regions that the defaults were checked against.
    regions: Option<Vec<RegionName>>,
    /// Whether every limit gets envoyproxy/ratelimit's `quota_mode`, as set by the variable `QUOTA_MODE`.
    all_quota_mode: bool,
    /// True until the first call of `poll`.
    is_first: bool,
    _tasks: JoinSet<()>,
}

impl GatewayFollower {
    /// Starts a task for each source on the current runtime. A configuration from an xDS server is refused
    /// unless it passes `size_check`.
    #[must_use]
    pub fn start(gateway: &Gateway, all_quota_mode: bool, size_check: Option<SizeCheck>) -> Self {
        let mut tasks = JoinSet::new();
        let start = |source: &GatewaySource| {
            let (name, origin) = (source.name().into(), source.origin().into());
            let (sender, state) = watch::channel(SourceState { name, origin, ..SourceState::default() });
            let sink = SourcePublisher { state: sender, size_check: size_check.clone() };
            match source.clone() {
                GatewaySource::Folder(path) => tasks.spawn(folder::follow(path, sink)),
                GatewaySource::Xds(server) => tasks.spawn(xds::follow(*server, sink)),
            };
            state
        };
        Self {
            sources: gateway.sources.iter().map(start).collect(),
            defaults_file: gateway.defaults.as_deref().map(|file| (file.into(), WatchedFiles::new([file]))),
            defaults: gateway.defaults.is_none().then(Defaults::default),
            defaults_problem: None,
            regions: None,
            all_quota_mode,
            is_first: true,
            _tasks: tasks,
        }
    }

    /// The sources' policies, if they or the defaults have changed since the previous call. `regions` are the
    /// cluster's regions, which are the only ones that weights in the defaults file may name.
    pub fn poll(&mut self, regions: Option<Vec<RegionName>>) -> Option<Followed> {
        let reload = std::mem::take(&mut self.is_first)
            | self.defaults_file.as_mut().is_some_and(|(_, watched)| watched.changed())
            | (self.regions != regions);
        self.regions = regions;
        if reload {
            self.load_defaults();
        } else if !self.sources.iter().any(|source| source.has_changed().unwrap_or(false)) {
            return None;
        }
        let sources = self.sources.iter_mut().map(|source| {
            let mut state = source.borrow_and_update().clone();
            state.policies = state.policies.zip(self.defaults.as_ref()).map(|(policies, defaults)| {
                policies.iter().map(|policy| defaults.apply(policy, self.all_quota_mode)).collect()
            });
            state
        });
        Some(Followed { sources: sources.collect(), defaults_problem: self.defaults_problem.clone() })
    }

    fn load_defaults(&mut self) {
        let Some((file, _)) = &self.defaults_file else { return };
        match Defaults::load(file, self.regions.as_deref()) {
            Ok(defaults) => (self.defaults, self.defaults_problem) = (Some(defaults), None),
            Err(error) => {
                quorate_logging::warn!(%error, "cannot use the defaults file; the previous defaults stay in use");
                self.defaults_problem = Some(error.to_string());
            }
        }
    }
}

/// The errors in a gateway's folder and defaults file, for `quorate validate`.
#[must_use]
pub fn check(gateway: &Gateway, regions: &[RegionName]) -> Vec<String> {
    let folders = gateway.sources.iter().filter_map(|source| match source {
        GatewaySource::Folder(path) => folder::load(path).err(),
        GatewaySource::Xds(_) => None,
    });
    let defaults = gateway.defaults.as_ref().and_then(|file| Defaults::load(file, Some(regions)).err());
    folders.chain(defaults.map(|error| error.to_string())).collect()
}
