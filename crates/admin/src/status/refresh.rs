//! The task that refreshes the cached status: it reads the limiter's traffic meter, exchanges status reports
//! with the other regions, and records events.

use super::books;
use super::bucket::{parse_bucket_id, read_bucket, read_busiest};
use super::bucket_denials;
use super::denials;
use super::erasure::{erase_events, hide_erased};
use super::keep_events::EventSaver;
use super::observe::observe;
use super::region::report_region;
use super::state::describe;
use crate::Admin;
use crate::denials::record_peaks;
use crate::hot::update_hot_metrics;
use crate::overview::history::TrafficSample;
use crate::overview::{OverviewData, STALE_AFTER, now_ms, report};
use crate::status::region::contact_count;
use quorate_clock as clock;
use quorate_limiter::denial_log::Minute;
use quorate_limiter::meter::MeterReading;
use quorate_quota::amount::Micros;
use quorate_quota::customers::CustomerId;
use quorate_replicas::take_outcomes;
use quorate_server::state::{PeerReport, RateState, StatusQuery};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

const JOURNAL_INTERVAL: Duration = Duration::from_millis(250);
/// The interval for reading the traffic meter, fetching the peers' reports and updating open web consoles.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the cached status up to date until `stopping`.
pub async fn refresh_status(admin: Arc<Admin>, mut stopping: watch::Receiver<bool>) {
    let weak = Arc::downgrade(&admin);
    admin.raft().set_query_handler(Box::new(move |query| {
        let admin = weak.upgrade();
        Box::pin(async move { answer_query(&*admin?, &query).await })
    }));
    let mut ticks = tokio::time::interval(JOURNAL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut fetches = JoinSet::new();
    let mut in_flight = BTreeSet::new();
    let mut measured = clock::now();
    let mut saver = EventSaver::default();
    loop {
        tokio::select! {
            biased;
            () = stopped(&mut stopping) => break,
            Some(done) = fetches.join_next(), if !fetches.is_empty() => {
                let Ok((region, at, report)) = done else { continue };
                in_flight.remove(&region);
                if let Some(report) = report {
                    admin.overview.data().peer_reports.insert(region, (at, report));
                }
            }
            _ = ticks.tick() => {
                let now = clock::now();
                let due = now - measured >= Micros::from_duration(MEASURE_INTERVAL);
                if due {
                    measure(&admin, now - measured).await;
                    measured = now;
                    for peer in admin.raft().status().peers {
                        let region = peer.region.to_string();
                        if in_flight.insert(region.clone()) {
                            fetches.spawn(fetch_report(admin.raft().clone(), region));
                        }
                    }
                }
                update_journal(&admin);
                saver.step(&admin).await;
                if due && admin.overview.feed.has_readers() {
                    admin.overview.feed.publish(quorate_server::admin::document(&describe(&admin)));
                }
            }
        }
    }
    admin.overview.feed.close();
    // A disk that hangs must not hold up the shutdown.
    let _ = tokio::time::timeout(MEASURE_INTERVAL, saver.finish(&admin)).await;
}

async fn stopped(stopping: &mut watch::Receiver<bool>) {
    // A dropped sender counts as a stop signal.
    let _ = stopping.wait_for(|stop| *stop).await;
}

/// Fetches a region's report, and dates it by the request rather than the response.
async fn fetch_report(raft: quorate_raft::Raft, region: String) -> (String, Instant, Option<PeerReport>) {
    let at = Instant::now();
    let query = serde_json::to_vec(&StatusQuery::Report).unwrap_or_default();
    let answer = raft.query_peer(&region, query).await;
    let report = answer.and_then(|answer| serde_json::from_slice(&answer).ok());
    (region, at, report)
}

/// Answers another region's [`StatusQuery`].
async fn answer_query(admin: &Admin, query: &[u8]) -> Option<Vec<u8>> {
    match serde_json::from_slice(query).ok()? {
        StatusQuery::Report => {
            let mine = admin.overview.data().own_report.clone();
            // Before the first refresh the report is blank, which would read as ready. So send none.
            serde_json::to_vec(&mine).ok().filter(|_| !mine.region.version.is_empty())
        }
        StatusQuery::Bucket { policy, bucket, revision } => {
            let held = read_bucket(admin, &policy, parse_bucket_id(&bucket)?, revision).await?;
            serde_json::to_vec(&held).ok()
        }
        StatusQuery::Tenants { policy, bucket } => {
            serde_json::to_vec(&super::sharing::tenants_here(admin, policy, parse_bucket_id(&bucket)?)?).ok()
        }
        StatusQuery::Denials { customer, .. } => {
            serde_json::to_vec(&denials::last_hour_denials_here(admin, CustomerId(customer)).await?).ok()
        }
        StatusQuery::DenialsWithin { customer, from, to, .. } => {
            let found = denials::here(admin, CustomerId(customer), Minute(from)..Minute(to)).await?;
            serde_json::to_vec(&found).ok()
        }
        StatusQuery::MostDeniedRequests => {
            serde_json::to_vec(&denials::most_denied_customers_here(admin).await?).ok()
        }
        StatusQuery::BucketDenials(selection) => {
            serde_json::to_vec(&bucket_denials::here(admin, selection).await?).ok()
        }
        StatusQuery::RecordsName { customer, keys } => {
            serde_json::to_vec(&bucket_denials::has_name_here(admin, CustomerId(customer), keys).await?).ok()
        }
        StatusQuery::Demand { policies } => serde_json::to_vec(&admin.overview.demand(&policies)).ok(),
        StatusQuery::Books { buckets } => serde_json::to_vec(&books::answer(admin, &buckets).await?).ok(),
    }
}

/// Reads the traffic meter, rebuilds this region's report and adds a sample to the traffic history. `time`
/// has passed since the last call.
async fn measure(admin: &Admin, time: Micros) {
    let mut reading: MeterReading = admin.core().meter().read();
    update_hot_metrics(admin, &reading);
    hide_erased(admin, &mut reading);
    record_peaks(admin, &reading, time);
    let held = read_busiest(admin, &reading).await;
    let region = report_region(admin);
    let replicas: Vec<_> = admin.replicas().iter().map(|replica| replica.per_second).collect();
    let outcomes = admin.serving_core().map(|core| take_outcomes(&core)).unwrap_or_default();
    let status = admin.raft().status();
    let mut data = admin.overview.data();
    data.rates.add_outcomes(outcomes, time, contact_count(&status));
    let active = admin.core().active();
    data.demand.add(&reading, time, &active);
    let name = |id: u32| active.policy(id).map(|policy| policy.policy.name.to_string());
    data.own_report = report::report(&mut data.rates, &reading, &held, region, time, name);
    data.own_report.requests = Some(data.rates.requests(admin.core().metrics().requests(), time, &replicas));
    let busy = reading.buckets.iter();
    data.descriptions = busy.map(|bucket| (bucket.bucket.to_string(), bucket.label.to_string())).collect();
    let present: Vec<String> = status.peers.iter().map(|p| p.region.to_string()).collect();
    let OverviewData { own_report, peer_reports, history, .. } = &mut *data;
    peer_reports.retain(|region, _| present.contains(region));
    let mut sample = TrafficSample::new();
    let fresh = |at: &Instant| at.elapsed() < STALE_AFTER;
    let others = present.iter().map(|region| {
        let report = peer_reports.get(region).filter(|(at, _)| fresh(at)).map(|(_, report)| report);
        (region.as_str(), report)
    });
    let all: Vec<(&str, Option<&PeerReport>)> =
        others.chain([(&*admin.config().region, Some(&*own_report))]).collect();
    let policies: BTreeSet<&str> =
        all.iter().filter_map(|(_, r)| *r).flat_map(|r| r.policies.keys().map(String::as_str)).collect();
    for policy in policies {
        let rates = all.iter().map(|(region, report)| {
            let rate = report.map(|r| r.policies.get(policy).copied().unwrap_or(RateState::default()));
            (*region, rate)
        });
        sample.insert(policy, rates.collect());
    }
    let regions: Vec<(&str, bool)> = all.iter().map(|(region, r)| (*region, r.is_some())).collect();
    history.add(&sample, &regions, now_ms());
}

/// Records new events and sends them to open web consoles.
fn update_journal(admin: &Admin) {
    erase_events(admin);
    let observed = observe(admin);
    for (version, what) in &observed.changes {
        quorate_logging::info!(version, what, "audit: policy change");
    }
    for (number, what) in &observed.resets {
        quorate_logging::info!(number, what, "audit: bucket reset");
    }
    for (revision, what) in &observed.customers {
        quorate_logging::info!(revision, what, "audit: customer change");
    }
    for what in observed.lapsed_estimates.values().map(|lapse| &lapse.text) {
        quorate_logging::warn!(what, "an estimate has lapsed");
    }
    let new = admin.overview.data().journal.record(observed, now_ms());
    if !new.is_empty() {
        admin.overview.feed.publish_events(&new);
    }
}
