use super::*;
use quorate_limiter::active::{ActivePolicies, ActivePolicy};
use quorate_limiter::bucket_denials::RedactedValues;
use quorate_limiter::meter::{BucketReading, MeterReading};
use quorate_pool::Erasure;
use quorate_quota::amount::{Micros, Tokens};
use quorate_quota::bucket::BucketId;
use quorate_quota::customers::CustomerId;
use quorate_quota::policy::Share;
use quorate_quota::usage::Values;
use quorate_quota::verdict::Reason;
use quorate_telemetry::Metrics;
use tempfile::TempDir;

const START: Minute = Minute(500_000 * 60);

fn bucket(name: &str) -> BucketId {
    BucketId(*blake3::hash(name.as_bytes()).as_bytes().first_chunk().unwrap())
}

fn denial(policy: u32, name: &str, requests: u64) -> (BucketDenialCause, CauseCount) {
    let cause = BucketDenialCause { policy, name: Some(bucket(name)), reason: Reason::Shadow };
    (
        cause,
        CauseCount {
            requests,
            bucket: bucket(name),
            label: RedactedValues::of(Values::of([("user", name)].into_iter())),
        },
    )
}

fn deny(
    archive: &mut BucketArchive,
    denials: impl IntoIterator<Item = (BucketDenialCause, CauseCount)>,
    now: Minute,
) {
    let new_denials = NewDenials { denials: denials.into_iter().collect(), ..NewDenials::default() };
    archive.add(new_denials, &ErasedNames::default(), now);
    archive.save(now).unwrap();
}

fn search(archive: &BucketArchive, policy: u32, now: Minute) -> RegionBucketDenials {
    let hours = (hour_and_minute(now.plus(-DENIALS_KEPT_MINUTES)).0, hour_and_minute(now).0);
    archive.search(&DenialSelection { policy: Some(policy), hours, ..DenialSelection::default() })
}

fn names(found: &RegionBucketDenials) -> Vec<(String, u64)> {
    found.denials.iter().map(|of| (of.count.label.values.to_string(), of.count.requests)).collect()
}

fn open(folder: &TempDir) -> BucketArchive {
    BucketArchive::new(folder.path().join("buckets"))
}

#[test]
fn names_and_counts_outlast_restarts_for_14_days() {
    let folder = TempDir::new().unwrap();
    for (minutes, requests) in [(5, 40), (7, 2), (13 * 24 * 60, 1)] {
        deny(&mut open(&folder), [denial(1, "Acme, Inc.", requests)], START.plus(minutes));
    }
    let (mut archive, now) = (open(&folder), START.plus(DENIALS_KEPT_MINUTES));
    let found = search(&archive, 1, now);
    assert_eq!(names(&found), [("user=Acm…".into(), 43)]);
    assert_eq!((found.denials[0].first, found.denials[0].last), (START.plus(5), START.plus(13 * 24 * 60)));
    archive.save(now.plus(60)).unwrap();
    assert_eq!(files::numbers(&archive.folder).count(), 1);
}

#[test]
fn a_value_stays_whole_until_the_next_hour_has_ended() {
    let folder = TempDir::new().unwrap();
    let mut archive = open(&folder);
    deny(&mut archive, [denial(1, "192.0.2.7", 1)], START.plus(59));
    for (minutes, shown) in [(119, "user=192.0.2.7"), (120, "user=192…")] {
        archive.save(START.plus(minutes)).unwrap();
        assert_eq!(names(&search(&archive, 1, START.plus(minutes))), [(shown.into(), 1)]);
    }
}

#[test]
fn a_flood_fits_the_file_keeps_its_total_and_displaces_no_other_policy() {
    let folder = TempDir::new().unwrap();
    let flood = (0..30_000).map(|number| denial(1, &format!("10.0.{number}"), 2));
    deny(&mut open(&folder), flood.chain([denial(1, "heavy", 900), denial(2, "light", 1)]), START);
    let archive = open(&folder);
    assert!(files::read_whole(&archive.folder, hour_and_minute(START).0).unwrap().unwrap().len() < 128 << 10);
    let found = search(&archive, 1, START);
    let named: u64 = found.denials.iter().map(|of| of.count.requests).sum();
    assert_eq!(found.totals, [((1, Reason::Shadow), [60_900, 60_900 - named])]);
    assert_eq!(names(&found)[0], ("user=h…".into(), 900));
    assert_eq!(names(&search(&archive, 2, START)), [("user=l…".into(), 1)]);
}

#[test]
fn an_erased_name_leaves_every_file_and_does_not_come_back_late() {
    let (folder, later) = (TempDir::new().unwrap(), START.plus(600));
    let mut archive = open(&folder);
    for now in [START, later] {
        deny(&mut archive, [denial(1, "ada", 3), denial(1, "bob", 1)], now);
    }
    let erasure = Erasure { customer: CustomerId::of("ada"), keys: vec!["user".into()], at: Micros::ZERO };
    let erased = ErasedNames::from_iter([&erasure]);
    archive.erase(&erased).unwrap();
    archive.add(NewDenials { denials: vec![denial(1, "ada", 1)], ..NewDenials::default() }, &erased, later);
    assert_eq!(names(&search(&archive, 1, later)), [("user=bob".into(), 2)]);
    assert_eq!(names(&search(&open(&folder), 1, later)), [("user=b…".into(), 2)]);
    assert_eq!(search(&archive, 1, later).totals, [((1, Reason::Shadow), [9, 7])]);
}

#[test]
fn a_damaged_file_is_told_also_after_more_was_added_to_its_hour() {
    let folder = TempDir::new().unwrap();
    deny(&mut open(&folder), [denial(1, "ada", 3)], START);
    assert!(!search(&open(&folder), 1, START).is_incomplete);
    let file = std::fs::read_dir(open(&folder).folder).unwrap().next().unwrap().unwrap();
    std::fs::write(file.path(), "damaged").unwrap();
    deny(&mut open(&folder), [denial(1, "bob", 1)], START);
    let found = search(&open(&folder), 1, START);
    assert_eq!((names(&found), found.is_incomplete), (vec![("user=b…".into(), 1)], true));
}

#[test]
fn a_stored_number_keeps_its_reason() {
    let stored = (0..10).map(|number| postcard::from_bytes::<Reason>(&[number]).unwrap().name());
    let names =
        "ok over_limit no_lease store_unavailable shadow too_many_buckets suspended withheld yielded paused";
    assert_eq!(Vec::from_iter(stored).join(" "), names);
}

/// The peak of one tenant under this `limit`, if it asks for 3 a second for two hours, and for 50 a second
/// in one minute of each. A quota's bucket changes with each window of this many seconds.
fn peak(limit: &str, window: i64) -> i64 {
    let text =
        format!("policies: [{{ name: p, domain: d, match: [{{ key: k }}], limit: {limit}, mode: split }}]");
    let policy = quorate_config::policies::parse("p".as_ref(), &text, None).unwrap().remove(0);
    let (division, metrics) = (policy.divide(&["r".into()]), Metrics::new("r"));
    let policy = ActivePolicy::new(1, policy.into(), division.as_ref(), Share::default(), None, &metrics);
    let (active, folder) = (ActivePolicies::new(1, vec![policy], true, &metrics), TempDir::new().unwrap());
    let (mut peaks, mut archive) = (Peaks::default(), open(&folder));
    for second in 0..7_200 {
        let (asked, now) =
            (if second % 3_600 / 60 == 5 { 50 } else { 3 }, START.start() + Micros::seconds(second));
        let read = BucketReading {
            bucket: bucket(&(second / window).to_string()),
            policy: 1,
            label: "k=v".into(),
            admitted: Tokens::whole(1),
            denied: Tokens::whole(asked - 1),
            unchecked: Tokens::ZERO,
            refunded: Tokens::ZERO,
            total: Tokens::ZERO,
            remaining: 0,
            idle: 0,
        };
        peaks.add(
            &MeterReading { buckets: vec![read], ..MeterReading::default() },
            Micros::seconds(1),
            &active,
            now,
        );
        archive.add(
            NewDenials { peaks: peaks.take(), ..NewDenials::default() },
            &ErasedNames::default(),
            Minute::at(now),
        );
    }
    archive.save(START.plus(119)).unwrap();
    let [series] = &search(&open(&folder), 1, START.plus(119)).series[..] else { panic!("{limit}") };
    series.highest().1.floor()
}

#[test]
fn a_peak_is_of_the_limit_s_own_period() {
    let hour = 59 * 180 + 3_000;
    assert_eq!(peak("{ rate: 10/s }", i64::MAX), 50);
    assert_eq!(peak("{ rate: 600/m }", i64::MAX), 3_000);
    assert_eq!(peak("{ quota: 600, per: minute }", 60), 3_000);
    assert_eq!(peak("{ rate: 9000/h }", i64::MAX), hour);
    assert_eq!(peak("{ quota: 9000, per: month }", i64::MAX), 2 * hour);
}
