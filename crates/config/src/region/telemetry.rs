//! Reads `telemetry`: the settings for logs and traces.

use crate::decode::{Mapping, ValueError, choice};
use crate::error::{Diagnostics, excerpt};
use crate::settings::{LogFormat, Telemetry};
use crate::url;
use std::sync::Arc;

const TELEMETRY: &[&str] = &["otlp", "sampling", "log", "log_filter"];

pub(super) fn read(top: &Mapping<'_>, errors: &mut Diagnostics) -> Option<Telemetry> {
    let Some(node) = top.get("telemetry") else { return Some(Telemetry::default()) };
    let fields = Mapping::of(node, "telemetry", TELEMETRY, errors)?;
    let otlp = fields.read_or("otlp", None, errors, |text| url::otlp(text).map(Some));
    let log = fields.read_or("log", LogFormat::Text, errors, |text| {
        choice(text, &[("text", LogFormat::Text), ("json", LogFormat::Json)])
    });
    let default = Telemetry::default();
    let sampling = fields.read_or("sampling", default.sampling_ppm, errors, sampling_ppm);
    let log_filter = fields.read_or("log_filter", None, errors, |text| log_filter(text).map(Some));
    Some(Telemetry { otlp: otlp?, sampling_ppm: sampling?, log: log?, log_filter: log_filter? })
}

/// Parses a number from 0 to 1, with at most six decimals, into parts per million.
fn sampling_ppm(text: &str) -> Result<u32, ValueError> {
    let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
    let digits = |text: &str| text.bytes().all(|b| b.is_ascii_digit());
    let ppm = (matches!(whole, "0" | "1") && decimals.len() <= 6 && digits(decimals))
        .then(|| format!("{whole}{decimals:0<6}").parse::<u32>().ok())
        .flatten()
        .filter(|ppm| *ppm <= 1_000_000);
    ppm.ok_or_else(|| {
        let hint = "write a number from 0 (none) to 1 (all), such as 0.01, with at most six decimals";
        ValueError::new(format!("is {}", excerpt(text)), hint)
    })
}

fn log_filter(text: &str) -> Result<Arc<str>, ValueError> {
    let hint = "write levels like `info` or `info,quorate::raft=debug`";
    match quorate_logging::filter::normalize(text) {
        Ok(_) if !text.trim().is_empty() => Ok(text.into()),
        Ok(_) => Err(ValueError::new("is empty", hint)),
        Err(_) if quorate_logging::filter::is_ignored(text) => Ok(text.into()),
        Err(error) => Err(ValueError::new(format!("is {}: {error}", excerpt(text)), hint)),
    }
}
