//! The charts at the top of a soak's report.

use crate::figures::decimal;
use crate::report::chart::{Band, Chart, Row};
use crate::report::limit_charts::COLOURS;
use crate::report::series::Bins;
use crate::tally::{Resource, Series, Tally, Trend};
use quorate_quota::amount::Micros;

const HEIGHT: u32 = 110;

/// With its unit.
pub(super) fn title(resource: Resource) -> (&'static str, &'static str) {
    match resource {
        Resource::Memory => ("Daemon memory", "MiB"),
        Resource::Disk => ("Data folder", "MiB"),
        Resource::Files => ("Open files", "files"),
        Resource::Keys => ("Redis keys", "keys"),
        Resource::StoreMemory => ("Redis memory", "MiB"),
    }
}

pub(super) fn charts(tally: &Tally) -> String {
    let end = tally.outline.end.max(Micros::seconds(1));
    let (width, count) = Series::bins_until(end);
    let chart = |(title, unit): (&str, _), note, (stack, lines)| Chart {
        title: title.into(),
        note,
        unit,
        height: HEIGHT,
        stack,
        lines,
        mark: None,
    };
    let of_resource = |resource| {
        let lines = series_of(tally, resource)
            .map(|(name, series)| Row::new(name, class(tally, name), series.values(end)));
        chart(title(resource), summary(tally, resource), (Vec::new(), lines.collect()))
    };
    let denied = tally.denied.iter().enumerate().map(|(number, (policy, series))| {
        // Policies begin with the colours that regions get last.
        Row::new(policy, format!("r{}", COLOURS - 1 - number % COLOURS), series.values(end))
    });
    let note = if tally.faults.is_empty() { "By round." } else { "By round. Faults are shaded." };
    let denied = chart(("Denied within the limit", "requests"), note.into(), (Vec::new(), denied.collect()));
    let bands = Vec::from_iter(tally.faults.iter().map(|&span| Band { span, class: "fault" }));
    let charts = Resource::ALL.map(of_resource).into_iter().chain([denied]);
    let charts: String = charts.map(|chart| chart.html(&Bins { width, count, end }, &bands)).collect();
    format!("<section class=grid>{charts}</section>")
}

/// Whether the cluster's use of a resource has levelled off.
pub(super) fn summary(tally: &Tally, resource: Resource) -> String {
    let (end, unit) = (tally.outline.end, title(resource).1);
    let cluster = || series_of(tally, resource);
    let peak = number(cluster().flat_map(|(_, series)| series.values(end)).fold(0.0, f64::max));
    let trends = Vec::from_iter(cluster().map(|(name, series)| (name, series.trend(end, resource.noise()))));
    let rising = trends.iter().filter_map(|(name, trend)| match trend {
        Trend::Rising { per_hour } => Some(format!("{name} by {}", number(*per_hour))),
        _ => None,
    });
    match Vec::from_iter(rising).join(", ").as_str() {
        "" if trends.iter().any(|(_, trend)| *trend == Trend::Level) => {
            format!("Levelled off. Peak: {peak} {unit}.")
        }
        "" => format!("Too short to tell a trend. Peak: {peak} {unit}."),
        rising => format!("Still rising: {rising} {unit} an hour. Peak: {peak} {unit}."),
    }
}

fn series_of(tally: &Tally, resource: Resource) -> impl Iterator<Item = (&str, &Series)> {
    let own = tally.resources.iter().filter(move |((of, _), _)| *of == resource);
    own.map(|((_, process), series)| (process.as_str(), series))
}

/// A region has one colour in all charts. Its second Redis is dashed.
fn class(tally: &Tally, process: &str) -> String {
    let (region, rest) = process.split_once(' ').unwrap_or((process, ""));
    let number = tally.outline.regions.iter().position(|name| name == region).unwrap_or(0);
    format!("r{}{}", number % COLOURS, if rest.is_empty() { "" } else { " second" })
}

fn number(value: f64) -> String {
    decimal((value * 1e6) as i64, if value < 1.0 { 3 } else { u32::from(value < 100.0) })
}
