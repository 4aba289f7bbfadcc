//! Logs, traces and metrics.
//!
//! `docs/operating/monitor.md` and `docs/reference/metrics.md` describe them for operators.

mod export;
pub mod metrics;
pub mod repeats;
pub mod trace;

pub use metrics::{Metrics, PolicyMetrics};

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::WithExportConfig as _;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};
use quorate_logging::filter::normalize;
use repeats::{Repeats, RepeatsFilter};
use std::io::IsTerminal as _;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, mpsc};
use std::time::{Duration, SystemTime};
use tracing_subscriber::filter::{FilterExt as _, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer, Registry, reload};

/// The log filter if neither the environment nor the configuration sets one.
const FILTER_DEFAULT: &str = "info";
/// Log directives that quieten third-party crates, unless the operator's filter names them. Those crates warn
/// about conditions that the daemon handles and logs itself, such as a lost Redis connection.
const LIBRARY_FILTER: &str = "openraft=error,chunked_wal=warn,raft_log=warn,fred=off,hyper=error,hyper_util=error,h2=error,tonic=error,\
                         tower=error,reqwest=error,rustls=error,opentelemetry=off,opentelemetry_sdk=off,opentelemetry_otlp=off";
/// How long shutdown waits for the last spans to be exported.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for exporting one batch of spans.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the counts of suppressed, repeated log lines are checked and written as summaries.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(1);

/// The format of the log, which always goes to stderr.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable lines.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The settings for [`init`].
#[derive(Clone, Debug, Default)]
pub struct TelemetryOptions {
    /// The region's name, put on every span.
    pub region: String,
    /// The daemon's name within its cluster, exported as `service.instance.id`.
    pub instance: String,
    /// The cluster's name, put on every span.
    pub cluster: String,
    pub log: LogFormat,
    /// Log levels by module. `QUORATE_LOG` and `RUST_LOG` override it.
    pub log_filter: Option<String>,
    /// The OTLP/gRPC endpoint for traces. `None` disables tracing.
    pub otlp: Option<String>,
    /// The sampling rate for requests that carry no trace context, in parts per million.
    pub sampling_ppm: u32,
}

/// Why telemetry could not be set up or reconfigured.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The log filter is invalid.
    #[error("log filter `{filter}`: {why}; write levels like `info` or `quorate::raft=debug,info`")]
    Filter { filter: String, why: String },
    /// `telemetry.otlp` cannot be used.
    #[error("telemetry.otlp `{endpoint}`: {why}; give the http:// address of an OTLP/gRPC collector")]
    Otlp { endpoint: String, why: String },
    /// A thread could not be started.
    #[error("telemetry: cannot start a thread: {0}; the machine may be out of threads")]
    Thread(#[from] std::io::Error),
    /// A subscriber has been installed already.
    #[error("logging has already been set up in this process")]
    AlreadySet,
    /// No subscriber has been installed.
    #[error("logging has not been set up in this process")]
    NotSet,
}

/// Owns the threads behind logging and tracing. A process has one.
#[derive(Debug)]
pub struct Telemetry {
    tracer: Option<SdkTracerProvider>,
    /// A separate runtime, so that exporting spans never delays a request.
    export_runtime: Option<tokio::runtime::Runtime>,
    /// The throttle that suppresses repeated log lines.
    repeats: Arc<Repeats>,
    /// Dropping this ends `summary_thread`.
    summary_stop: Option<mpsc::Sender<()>>,
    /// The thread that logs how often suppressed lines were repeated.
    summary_thread: Option<std::thread::JoinHandle<()>>,
}

/// The reload handle and the text of the current log filter.
static FILTER: OnceLock<(reload::Handle<EnvFilter, Registry>, Mutex<String>)> = OnceLock::new();

/// Sets up logging and tracing for the process.
///
/// # Errors
/// See [`TelemetryError`].
pub fn init(options: &TelemetryOptions) -> Result<Telemetry, TelemetryError> {
    let text = filter_text(options.log_filter.as_deref());
    let (filter, handle) = reload::Layer::new(parse_filter(&text)?);
    let repeats = Arc::new(Repeats::default());
    let colour = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty());
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(colour);
    let lines = match options.log {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => {
            lines.json().flatten_event(true).with_current_span(false).with_span_list(false).boxed()
        }
    };
    // Each layer has its own filter, so the log level does not affect tracing. Trace spans stay out of log
    // lines.
    let lines = lines.with_filter(
        filter.and(RepeatsFilter(Arc::clone(&repeats))).and(
            Targets::new()
                .with_default(tracing::Level::TRACE)
                .with_target(trace::TARGET, tracing_subscriber::filter::LevelFilter::OFF),
        ),
    );
    let is_disabled = std::env::var("OTEL_SDK_DISABLED").is_ok_and(|text| text.eq_ignore_ascii_case("true"));
    let (export_runtime, tracer) = match options.otlp.as_ref().filter(|_| !is_disabled) {
        Some(endpoint) => {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .thread_name("traces")
                .enable_all()
                .build()?;
            let entered = runtime.enter();
            let tracer = tracer(endpoint, options)?;
            drop(entered);
            (Some(runtime), Some(tracer))
        }
        None => (None, None),
    };
    let spans = tracer.as_ref().map(|provider| {
        tracing_opentelemetry::layer()
            .with_tracer(provider.tracer("quorate"))
            .with_location(false)
            .with_threads(false)
            .with_target(false)
            .with_level(false)
            .with_tracked_inactivity(false)
            .with_filter(Targets::new().with_target(trace::TARGET, tracing::Level::INFO))
    });
    tracing_subscriber::registry()
        .with(lines)
        .with(spans)
        .try_init()
        .map_err(|_| TelemetryError::AlreadySet)?;
    if tracer.is_some() {
        trace::enable(options.sampling_ppm);
    }
    FILTER.set((handle, Mutex::new(text))).map_err(|_| TelemetryError::AlreadySet)?;
    let (summary_stop, stopped) = mpsc::channel::<()>();
    let throttle = Arc::clone(&repeats);
    let write_summaries = move || {
        while stopped.recv_timeout(SUMMARY_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
            throttle.write_summaries(false);
        }
    };
    let summary_thread = std::thread::Builder::new().name("log".into()).spawn(write_summaries)?;
    Ok(Telemetry {
        tracer,
        export_runtime,
        repeats,
        summary_stop: Some(summary_stop),
        summary_thread: Some(summary_thread),
    })
}

impl Telemetry {
    /// Applies the log filter of a reloaded configuration, unless the environment sets one.
    ///
    /// # Errors
    /// The filter is invalid. The previous one stays in force.
    pub fn reload(&self, log_filter: Option<&str>) -> Result<(), TelemetryError> {
        set_log_filter(&filter_text(log_filter))
    }

    /// Flushes pending spans and log summaries. Blocks for up to two seconds, so call it outside any runtime.
    pub fn shutdown(mut self) {
        if let Some(tracer) = self.tracer.take()
            && let Err(error) = tracer.shutdown_with_timeout(FLUSH_TIMEOUT)
        {
            quorate_logging::warn!(%error, "the last spans were not sent");
        }
        if let Some(export_runtime) = self.export_runtime.take() {
            export_runtime.shutdown_background();
        }
        drop(self.summary_stop.take());
        // The thread exits promptly, and the panic hook has already reported any panic in it.
        let _ = self.summary_thread.take().map(std::thread::JoinHandle::join);
        self.repeats.write_summaries(true);
    }
}

/// The log filter in force.
#[must_use]
pub fn log_filter() -> Option<String> {
    FILTER.get().map(|(_, text)| text.lock().unwrap_or_else(PoisonError::into_inner).clone())
}

/// Replaces the log filter of this process.
///
/// # Errors
/// The filter is invalid. The previous one stays in force.
pub fn set_log_filter(filter: &str) -> Result<(), TelemetryError> {
    let parsed = parse_filter(filter)?;
    let (handle, text) = FILTER.get().ok_or(TelemetryError::NotSet)?;
    let mut text = text.lock().unwrap_or_else(PoisonError::into_inner);
    handle.reload(parsed).map_err(|_| TelemetryError::NotSet)?;
    filter.clone_into(&mut text);
    Ok(())
}

/// The wall clock, for display only. It can step, so no decision may depend on it.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "the wrapper of SystemTime::now for display")]
pub fn wall_clock() -> SystemTime {
    SystemTime::now()
}

/// The log filter to use: `QUORATE_LOG`, or else a valid `RUST_LOG`, or else a valid `configured` one, or
/// else the default.
fn filter_text(configured: Option<&str>) -> String {
    let variable = |name| std::env::var(name).ok().filter(|text| !text.trim().is_empty());
    // An invalid RUST_LOG is ignored, because it may be meant for another program.
    let shared = || variable("RUST_LOG").filter(|text| normalize(text).is_ok());
    variable("QUORATE_LOG")
        .or_else(shared)
        .or_else(|| configured.filter(|text| normalize(text).is_ok()).map(str::to_owned))
        .unwrap_or_else(|| FILTER_DEFAULT.to_owned())
}

fn parse_filter(filter: &str) -> Result<EnvFilter, TelemetryError> {
    let invalid = |why| TelemetryError::Filter { filter: filter.into(), why };
    let directives = normalize(filter).map_err(invalid)?;
    // Of two directives for the same target, the later one wins. A filter that names only modules thus keeps
    // the warnings of all others.
    EnvFilter::builder()
        .parse(format!("warn,{LIBRARY_FILTER},{directives}"))
        .map_err(|e| invalid(e.to_string()))
}

fn tracer(endpoint: &str, options: &TelemetryOptions) -> Result<SdkTracerProvider, TelemetryError> {
    let exporter = opentelemetry_otlp::SpanExporter::builder()
        .with_tonic()
        .with_endpoint(endpoint)
        .with_timeout(EXPORT_TIMEOUT)
        .build()
        .map_err(|e| TelemetryError::Otlp { endpoint: endpoint.into(), why: e.to_string() })?;
    let service = std::env::var("OTEL_SERVICE_NAME").ok().filter(|name| !name.is_empty());
    // Names as in OpenTelemetry's semantic conventions for resources.
    let resource = Resource::builder()
        .with_service_name("quorate")
        .with_attribute(KeyValue::new("service.namespace", options.cluster.clone()))
        .with_attribute(KeyValue::new("service.instance.id", options.instance.clone()))
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attribute(KeyValue::new("quorate.cluster", options.cluster.clone()))
        .with_attribute(KeyValue::new("quorate.region", options.region.clone()))
        // The environment's resource attributes override the ones above, and its service name overrides both.
        .with_detector(Box::new(opentelemetry_sdk::resource::EnvResourceDetector::new()))
        .with_attributes(service.map(|name| KeyValue::new("service.name", name)))
        .build();
    Ok(SdkTracerProvider::builder()
        .with_span_processor(export::processor(exporter, endpoint))
        // The `trace` module makes the sampling decision before it creates a span.
        .with_sampler(Sampler::AlwaysOn)
        .with_resource(resource)
        .build())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_level_can_silence_warnings() {
        let warns = |filter| {
            let subscriber = tracing_subscriber::registry().with(parse_filter(filter).unwrap());
            tracing::subscriber::with_default(subscriber, || tracing::enabled!(tracing::Level::WARN))
        };
        for filter in ["warning", "WARNING", "error, quorate=warning", "quorate::raft=debug", "qourate=info"]
        {
            assert!(warns(filter), "{filter}");
        }
        assert!(!warns("error") && !warns("off"));
        assert!(parse_filter("verbose").is_err() && parse_filter("\"info\"").is_err());
    }

    #[test]
    fn the_error_quotes_an_invalid_filter() {
        let error = parse_filter("quorate=loud").unwrap_err().to_string();
        assert!(error.starts_with("log filter `quorate=loud`: "), "{error}");
        assert!(parse_filter("quorate::raft=debug,info").is_ok());
    }

    #[test]
    fn libraries_are_quiet_unless_they_are_named() {
        let enabled = |filter: &str, target: &str| parse_filter(filter).unwrap().to_string().contains(target);
        assert!(enabled("debug", "openraft=error") && enabled("debug", "debug"));
        assert!(
            enabled("info,openraft=debug", "openraft=debug")
                && !enabled("info,openraft=debug", "openraft=error")
        );
    }
}
