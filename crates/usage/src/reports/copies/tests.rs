use super::*;
use quorate_quota::amount::Micros;
use quorate_quota::calendar::Window;
use quorate_quota::usage::{UsageLabel, UsagePeriod, Values};
use quorate_store::{Content, DataFile};
use quorate_testing::{HANG, eventually, hold};
use std::collections::BTreeMap;

const FIRST: Session = Session { nonce: 1, kept: false, dataset_id: 7 };
const RESTARTED: Session = Session { nonce: 2, kept: true, dataset_id: 7 };
const AFTER_LOSS: Session = Session { nonce: 3, kept: false, dataset_id: 8 };

fn count(number: u32, total: i64) -> StoredCount {
    let bucket = BucketId(u128::from(number).to_be_bytes());
    let window = Window { start: Micros::ZERO, end: Micros::seconds(3_600) };
    let period = UsagePeriod { policy: "p".into(), window, keep: Micros::ZERO };
    StoredCount {
        bucket,
        total,
        label: UsageLabel { period, bucket, values: Values::default() }.encode().into(),
    }
}

fn totals(counts: &[StoredCount]) -> impl Iterator<Item = (BucketId, i64)> {
    counts.iter().map(|count| (count.bucket, count.total))
}

/// What is reported if the data is lost when the pool has the report `applied`.
fn after_loss(mut copies: UnreportedCopies, applied: ReportId) -> BTreeMap<BucketId, i64> {
    copies.files = None;
    copies.review(applied, AFTER_LOSS);
    let mut reported = BTreeMap::new();
    while let Some((dataset_id, counts)) = copies.of_lost_dataset(1_000) {
        assert_eq!(dataset_id, FIRST.dataset_id);
        reported.extend(totals(&counts));
        copies.confirm(dataset_id, &counts);
        copies.review((9, 9), AFTER_LOSS);
    }
    reported
}

async fn until_written(copies: &UnreportedCopies) {
    let is_written = || hold(copies.changes().0 <= copies.changes().1, || format!("{:?}", copies.changes()));
    eventually("the changes to be written", HANG, async || is_written()).await;
}

#[test]
fn a_copy_outlasts_the_reports_that_it_follows_and_keeps_their_refunds() {
    let mut copies = UnreportedCopies::default();
    copies.add(FIRST, (1, 5), &[count(1, 10), count(2, 20), count(3, 30)], true);
    copies.review((1, 5), FIRST);
    assert_eq!(copies.of_lost_dataset(9), None, "the store still has it");
    copies.follow(7, (1, 6), totals(&[count(1, 10)]));
    copies.confirm(7, &[count(1, 10)]);
    copies.follow(7, (1, 7), totals(&[count(2, 15)]));
    assert_eq!(after_loss(copies, (1, 7)), totals(&[count(2, 15), count(3, 30)]).collect());
}

#[test]
fn a_copy_that_another_report_has_overtaken_is_dropped_even_if_a_later_session_adds_to_it() {
    for (applied, expected) in [((1, 5), &[count(1, 10), count(2, 21)][..]), ((1, 6), &[count(2, 21)])] {
        let mut copies = UnreportedCopies::default();
        copies.add(FIRST, (1, 5), &[count(1, 10), count(2, 20)], true);
        copies.add(RESTARTED, (1, u64::MAX), &[count(2, 21)], true);
        assert_eq!(after_loss(copies, applied), totals(expected).collect());
    }
}

#[test]
fn a_charge_that_was_copied_and_then_refunded_does_not_come_back() {
    let mut copies = UnreportedCopies::default();
    copies.add(FIRST, (1, 6), &[count(1, 10)], true);
    // The store has the reported total again, so it lists the count no more.
    copies.confirm(7, &[count(1, 8)]);
    assert_eq!(after_loss(copies, (1, 6)), BTreeMap::new());
}

#[test]
fn without_room_only_known_counts_are_renewed() {
    let mut copies = UnreportedCopies::default();
    copies.add(FIRST, (1, 5), &[count(1, 10)], true);
    copies.add(FIRST, (1, 5), &[count(1, 11), count(2, 20)], false);
    assert_eq!(after_loss(copies, (1, 5)), totals(&[count(1, 11)]).collect());
}

#[tokio::test]
async fn a_large_copy_is_saved_in_changes_and_a_torn_one_ends_them() {
    let folder = tempfile::tempdir().unwrap();
    let (mut copies, changes) =
        (UnreportedCopies::open(folder.path()), folder.path().join("unreported.changes"));
    copies.add(FIRST, (1, 5), &Vec::from_iter((0..3_000).map(|number| count(number, 1))), true);
    copies.add(FIRST, (1, 5), &[count(0, 2)], true);
    copies.follow(7, (1, 6), totals(&[count(1, 0)]));
    until_written(&copies).await;
    let sum = |applied| after_loss(UnreportedCopies::open(folder.path()), applied).values().sum::<i64>();
    let bytes = std::fs::read(&changes).unwrap();
    assert_eq!((sum((1, 6)), bytes.len() < 300), (3_000, true));

    std::fs::write(&changes, &bytes[..bytes.len() - 1]).unwrap();
    assert_eq!((sum((1, 5)), sum((1, 6))), (3_001, 0));

    copies.keep_only(7, &[]);
    until_written(&copies).await;
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn the_files_of_this_release_and_the_last_are_read() {
    let folder = tempfile::tempdir().unwrap();
    let released = vec![(7_u64, (1_u64, 5_u64), vec![(10_i64, count(1, 10).label.to_vec())])];
    DataFile::new(folder.path(), "unreported").write(Content::of(&released)).await;
    assert_eq!(after_loss(UnreportedCopies::open(folder.path()), (1, 5)), totals(&[count(1, 10)]).collect());

    let checksum = &std::fs::read(folder.path().join("unreported")).unwrap()[..4];
    let frozen = include_bytes!("../../../../../tests/formats/unreported-change-1.bin");
    std::fs::write(folder.path().join("unreported.changes"), [checksum, frozen].concat()).unwrap();
    assert_eq!(after_loss(UnreportedCopies::open(folder.path()), (1, 6)), totals(&[count(2, 20)]).collect());
}

#[test]
fn recovered_totals_replace_those_of_the_copy_and_outlast_one_that_is_overtaken() {
    for (applied, expected) in [((1, 5), &[count(1, 10), count(2, 21)][..]), ((1, 6), &[count(2, 21)])] {
        let mut copies = UnreportedCopies::default();
        copies.add(FIRST, (1, 5), &[count(1, 10), count(2, 20)], true);
        copies.add_lost(FIRST.dataset_id, &[count(2, 21)]);
        assert_eq!(after_loss(copies, applied), totals(expected).collect());
    }
}
