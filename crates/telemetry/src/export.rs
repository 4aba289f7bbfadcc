//! Exports trace spans to an OpenTelemetry collector through a bounded queue. A collector outage, however
//! long, neither blocks requests nor floods the log.

use opentelemetry::Context;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Span, SpanData, SpanExporter, SpanProcessor,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// The most spans in the queue. Further spans are dropped.
const QUEUE_MAX: usize = 2_048;
/// The most spans in one export call.
const BATCH_MAX: usize = 512;
/// How long a partial batch waits for more spans.
const BATCH_DELAY: Duration = Duration::from_secs(1);

static EXPORTED: AtomicU64 = AtomicU64::new(0);
static LOST: AtomicU64 = AtomicU64::new(0);

/// How many spans of this process were exported, and how many were lost.
#[must_use]
pub fn counts() -> (u64, u64) {
    (EXPORTED.load(Ordering::Relaxed), LOST.load(Ordering::Relaxed))
}

/// Sends spans with `exporter`, in batches.
pub fn processor<E: SpanExporter + 'static>(exporter: E, endpoint: &str) -> impl SpanProcessor + use<E> {
    let queued = Arc::<AtomicUsize>::default();
    let exporter = CountingExporter {
        exporter,
        endpoint: endpoint.to_owned(),
        queued: Arc::clone(&queued),
        failing: AtomicBool::new(false),
        lost: AtomicU64::new(0),
    };
    let config = BatchConfigBuilder::default()
        .with_max_queue_size(QUEUE_MAX)
        .with_max_export_batch_size(BATCH_MAX)
        .with_scheduled_delay(BATCH_DELAY)
        .build();
    let batches = BatchSpanProcessor::builder(exporter).with_batch_config(config).build();
    BoundedProcessor { batches, queued }
}

/// Enforces the queue limit ahead of the SDK, so that dropped spans can be counted.
#[derive(Debug)]
struct BoundedProcessor {
    batches: BatchSpanProcessor,
    queued: Arc<AtomicUsize>,
}

impl SpanProcessor for BoundedProcessor {
    fn on_start(&self, span: &mut Span, context: &Context) {
        self.batches.on_start(span, context);
    }

    fn on_end(&self, span: SpanData) {
        if self.queued.fetch_add(1, Ordering::Relaxed) >= QUEUE_MAX {
            self.queued.fetch_sub(1, Ordering::Relaxed);
            LOST.fetch_add(1, Ordering::Relaxed);
        } else {
            self.batches.on_end(span);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.batches.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.batches.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.batches.set_resource(resource);
    }
}

/// Counts exported and lost spans, and logs when the collector fails or recovers.
#[derive(Debug)]
struct CountingExporter<E> {
    exporter: E,
    endpoint: String,
    queued: Arc<AtomicUsize>,
    failing: AtomicBool,
    /// Spans lost during the current outage.
    lost: AtomicU64,
}

impl<E: SpanExporter> SpanExporter for CountingExporter<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let (size, spans) = (batch.len(), u64::try_from(batch.len()).unwrap_or(u64::MAX));
        self.queued.fetch_sub(size, Ordering::Relaxed);
        let result = self.exporter.export(batch).await;
        let endpoint = self.endpoint.as_str();
        match &result {
            Ok(()) => {
                EXPORTED.fetch_add(spans, Ordering::Relaxed);
                if self.failing.swap(false, Ordering::Relaxed) {
                    let lost = self.lost.swap(0, Ordering::Relaxed);
                    quorate_logging::info!(endpoint, lost, "traces are sent again");
                }
            }
            Err(error) => {
                LOST.fetch_add(spans, Ordering::Relaxed);
                self.lost.fetch_add(spans, Ordering::Relaxed);
                if !self.failing.swap(true, Ordering::Relaxed) {
                    quorate_logging::warn!(endpoint, %error, "traces cannot be sent; they are lost until they can be");
                }
            }
        }
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.exporter.force_flush()
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
