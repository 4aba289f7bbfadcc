//! The rules, for cases that real processes meet only by chance.

use super::*;

const NOW: Micros = Micros::seconds(1_000);
const DATASET: u64 = 77;

fn installation(id: u64, node: u64) -> Installation {
    Installation { id, node, place: Some(format!("place of {id}")), ..Installation::default() }
}

fn folder(id: u64, origin: Origin) -> Folder {
    Folder { installation: installation(id, 1), origin, commit: 50, ..Folder::default() }
}

/// Those of a member that has just written, and has customers.
fn traces(id: u64) -> Traces {
    let nonce = Contender { node: 1, standby: false }.nonce(5);
    let condition = Condition { commit: 50, has_customers_or_usage: true, ..Condition::default() };
    let (owned_since, written_at) = (NOW - Micros::seconds(5), NOW);
    let installation = installation(id, 1);
    Traces {
        record: Some(Record {
            installation,
            condition,
            session: nonce,
            owned_since,
            written_at,
            replaces: None,
        }),
        session: Some(LastSession { nonce, dataset_id: DATASET, written_at }),
    }
}

fn with_record(mut traces: Traces, change: impl FnOnce(&mut Record)) -> Traces {
    traces.record.as_mut().map(change).unwrap();
    traces
}

fn judge(folder: &Folder, traces: &Traces) -> Result<RedisUseBasis, InstallationConflict> {
    let basis = folder.basis_for_use(traces).unwrap_or_else(|| folder.basis_for_replacing(traces, false));
    basis.map_err(|refusal| refusal.objection)
}

#[test]
fn only_another_folder_waits_for_the_last_daemon() {
    let (own, found) = (folder(1, Origin::Established), traces(1));
    assert_eq!(own.silence_needed(&found, NOW), Micros::ZERO);
    let elsewhere = with_record(found.clone(), |record| record.installation.place = None);
    assert_eq!(own.silence_needed(&elsewhere, NOW), SAME_FOLDER_STOPPED_AFTER);
    assert_eq!(own.silence_needed(&elsewhere, NOW + SAME_FOLDER_STOPPED_AFTER), Micros::ZERO);
    assert_eq!(
        own.silence_needed(&elsewhere, Micros::ZERO),
        SAME_FOLDER_STOPPED_AFTER,
        "Redis' clock went back"
    );
    assert_eq!(folder(2, Origin::Founded).silence_needed(&found, NOW + NOW), TAKEOVER_AFTER);
}

#[test]
fn an_orderly_stop_counts_only_until_the_next_session() {
    let mut stopped = with_record(traces(1), |record| record.condition.phase = Phase::Stopped);
    let newcomer = folder(2, Origin::Restored);
    assert_eq!(newcomer.silence_needed(&stopped, NOW), Micros::ZERO);
    stopped.session.as_mut().unwrap().nonce = Contender { node: 1, standby: true }.nonce(9);
    assert_eq!(newcomer.silence_needed(&stopped, NOW), TAKEOVER_AFTER);
    let mut moved = folder(1, Origin::Established);
    moved.installation.place = None;
    assert_eq!(moved.silence_needed(&stopped, NOW), Micros::ZERO, "a member does not wait for its standby");
    stopped.record = None;
    assert_eq!(moved.silence_needed(&stopped, NOW), Micros::ZERO, "nor if that has started new data");
    assert_eq!(folder(2, Origin::Founded).silence_needed(&stopped, NOW), TAKEOVER_AFTER);
}

#[test]
fn a_running_member_regains_a_redis_that_a_stranger_found_empty() {
    let running =
        |at| Folder { last_written_at: Some(NOW - Micros::seconds(at)), ..folder(1, Origin::Established) };
    assert_eq!(running(9).silence_needed(&traces(2), NOW), Micros::ZERO);
    assert_eq!(judge(&running(9), &traces(2)), Ok(RedisUseBasis::Reclaimed));
    let replaced = with_record(traces(2), |record| record.replaces = Some(1));
    let restored = with_record(traces(2), |record| record.installation.node = 512);
    for (folder, traces) in [(running(1), traces(2)), (running(9), replaced), (running(9), restored)] {
        assert_eq!(folder.silence_needed(&traces, NOW), TAKEOVER_AFTER);
        assert_eq!(judge(&folder, &traces), Err(InstallationConflict::HadCustomersOrUsage));
    }
}

#[test]
fn a_replaced_record_may_return_but_its_installation_may_not() {
    let replaced = Vec::from_iter(traces(1).record.map(|record| record.as_replaced()));
    let successor = Folder { replaced, ..folder(2, Origin::Established) };
    assert_eq!(judge(&successor, &traces(1)), Ok(RedisUseBasis::Reclaimed));
    let later = with_record(traces(1), |record| record.written_at += Micros(1));
    assert_eq!(judge(&successor, &later), Err(InstallationConflict::HadCustomersOrUsage));
}

#[test]
fn a_founder_that_comes_late_is_no_successor() {
    let mut joined = folder(2, Origin::Joined);
    assert_eq!(judge(&joined, &traces(1)), Err(InstallationConflict::HadCustomersOrUsage));
    joined.installation.node = 4;
    assert_eq!(judge(&joined, &traces(1)), Ok(RedisUseBasis::Successor));
}

fn logged(dataset_id: u64, sessions: u32) -> LoggedData {
    LoggedData { dataset_id: Some(dataset_id), sessions }
}

#[test]
fn only_data_that_the_log_has_left_is_discarded() {
    let then = |log| with_record(traces(1), |record| record.condition.log = Some(log));
    let unjudged = with_record(then(logged(8, 4)), |record| record.session = 0);
    let mut of_standby = Traces { record: None, ..traces(1) };
    of_standby.session.as_mut().unwrap().nonce = Contender { node: 1, standby: true }.nonce(9);
    let cases = [
        ("the log's own", Origin::Established, DATASET, then(logged(DATASET, 3)), false),
        ("left for another Redis", Origin::Established, 8, then(logged(DATASET, 3)), true),
        ("left before it was named", Origin::Established, 8, then(logged(6, 3)), true),
        ("left by 0.6.0", Origin::Established, 8, traces(1), true),
        ("found by a daemon that crashed at once", Origin::Established, 8, unjudged, true),
        ("not named yet", Origin::Established, 8, then(logged(8, 3)), false),
        ("a standby's", Origin::Established, 8, of_standby, false),
        ("left before the snapshot", Origin::Restored, 8, then(logged(DATASET, 3)), true),
        ("begun after the snapshot", Origin::Restored, 8, then(logged(DATASET, 5)), false),
        ("of 0.6.0, for a snapshot", Origin::Restored, 8, traces(1), false),
    ];
    for (data, origin, named, traces, is_discarded) in cases {
        let id = if origin == Origin::Restored { 2 } else { 1 };
        let folder = Folder { log: logged(named, 4), ..folder(id, origin) };
        assert_eq!(folder.discards_data(judge(&folder, &traces).unwrap(), &traces), is_discarded, "{data}");
    }
}

#[test]
fn a_record_says_nothing_about_the_folder_of_a_later_session() {
    let after = |standby| {
        let (mut later, nonce) = (traces(1), Contender { node: 1, standby }.nonce(9));
        later.session.as_mut().unwrap().nonce = nonce;
        (later, Folder { session: nonce, commit: 49, ..folder(1, Origin::Established) })
    };
    let (later, its_folder) = after(false);
    assert_eq!(judge(&its_folder, &later), Ok(RedisUseBasis::Own));
    let restored = Folder { installation: installation(2, 1), ..its_folder.clone() };
    assert_eq!(judge(&restored, &later), Ok(RedisUseBasis::Unrecorded));
    assert_eq!(judge(&Folder { session: 1, ..its_folder }, &later), Err(InstallationConflict::OldCopy));
    let (of_standby, copy) = after(true);
    assert_eq!(judge(&copy, &of_standby), Err(InstallationConflict::OldCopy));
    let copy = Folder { session: traces(1).session.unwrap().nonce, ..copy };
    assert_eq!(judge(&copy, &traces(1)), Err(InstallationConflict::OldCopy));
}

#[test]
fn the_record_of_0_6_0_stays_readable() {
    let stored = r#"{"installation":{"id":1,"node":1,"host":"","data_dir":"","place":"place of 1"},"later":1,
        "condition":{"phase":"running","commit":50,"has_customers_or_usage":true,"last_gap":0,"has_unlogged_gap":false},
        "session":7,"claimed_at":995000000,"written_at":1000000000,"replaces":null}"#;
    let expected = with_record(traces(1), |record| record.session = 7).record;
    assert_eq!(serde_json::from_str(stored).ok(), expected);
}
