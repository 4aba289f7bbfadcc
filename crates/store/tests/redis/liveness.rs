//! The liveness in the meta key: across restarts, failovers and releases.

use crate::managed::{NO_REPLICATION_ID, hiding};
use crate::suite::liveness::{HOUR, KEPT, lease, lease_keeping, live, pass_deadline};
use crate::suite::prepare;
use crate::support::*;
use fred::prelude::*;
use quorate_quota::amount::{Micros, Tokens};
use quorate_store::link::{Bytes, OtherDaemons, Publication, REPLICA_GATE_LIFETIME_MAX, ReplicaLink};
use quorate_store::redis::RedisStore;
use quorate_store::{AnyStore, Store};
use quorate_testing::untimed;
use std::process::Command;

/// The commit of the last release.
const RELEASE: &str = "5fa11d65";

#[tokio::test]
async fn the_liveness_outlasts_every_other_write_of_the_meta_key() {
    let redis = Redis::start(&[]).await;
    let connect = || RedisStore::connect_as(&redis.config(), 1, OtherDaemons::None).unwrap();
    let (store, b) = (connect(), bucket(1, 0, 10));
    let first = session(&store, None).await;
    store.mark_full(first).await.unwrap();
    store.renew(first, live(1, store.now() + HOUR)).await.unwrap();
    let deadline = lease(&store, &[b], 1).await;
    let has_gate = async || {
        let mut standby = RedisStore::watch_owner(&redis.config(), None).unwrap();
        let (seen, board) = untimed(async { (standby.look().await, store.read_publication().await) }).await;
        (board.unwrap().gate.is_some(), seen.unwrap().owner.unwrap().replica_gate_open_for.is_some())
    };
    assert_eq!(has_gate().await, (false, false));
    retry(|| store.publish(first, Some(publication()))).await;
    store.renew(first, None).await.unwrap();
    assert_eq!(has_gate().await, (true, true));
    retry(|| store.publish(first, None)).await;
    assert_eq!(has_gate().await, (false, false));
    store.mark_full(first).await.unwrap();
    close(&store).await;

    let restarted = connect();
    assert!(session(&restarted, None).await.kept && !restarted.hides_failovers());
    pass_deadline(&AnyStore::Redis(restarted.clone()), deadline).await;
    assert_eq!(spend(&restarted, b, 1).await, Ok((true, 29)));
}

pub fn publication() -> Publication {
    Publication {
        oldest: 1,
        newest: 1,
        edition: Some(Bytes::from_static(b"terms")),
        bulletin: Bytes::new(),
        lasts: REPLICA_GATE_LIFETIME_MAX,
    }
}

/// The meta key and the only bucket's key, each with its value.
async fn stored(admin: &Client) -> [(String, Bytes); 2] {
    let mut found = Vec::new();
    for pattern in ["*:meta".to_owned(), format!("*:{}", "[^:]".repeat(28))] {
        let keys: Vec<String> = command(admin, "KEYS", &[&pattern]).await;
        let [key] = &*keys else { panic!("{keys:?}") };
        found.push((key.clone(), admin.get(key).await.unwrap()));
    }
    found.try_into().unwrap()
}

#[tokio::test]
async fn a_return_that_a_hidden_failover_undoes_is_made_again_before_anything_else() {
    // Each numbered call may be the first to meet the old data.
    for first_call in ["renew", "prepare", "heartbeat"] {
        let redis = Redis::start(&["--enable-debug-command", "yes"]).await;
        let (store, first) = full_store(&hiding(&redis, NO_REPLICATION_ID).await).await;
        let (admin, b) = (redis.admin().await, bucket(1, 0, 10));
        assert!(store.hides_failovers());
        let liveness = live(1, store.now() + HOUR);
        store.renew(first, liveness).await.unwrap();
        lease(&store, &[b], 1).await;
        let _: () = command(&admin, "SAVE", &[]).await;
        assert_eq!(store.prepare(vec![prepare(b, 0, 0)]).await.unwrap().1[0].returned, Tokens::whole(20));
        let mut states = store.session();
        let _: () = command(&admin, "DEBUG", &["RELOAD", "NOSAVE"]).await;
        match first_call {
            "renew" => _ = retry(|| store.renew(first, liveness)).await,
            "prepare" => {
                let prepared = store.prepare(vec![prepare(b, 99, 0)]).await;
                assert!(prepared.is_err() || prepared.is_ok_and(|(_, all)| all[0].burst == Tokens::ZERO));
            }
            _ => changed(&mut states).await,
        }
        assert_eq!(spend_retrying(&store, b, 11).await, (false, 10), "{first_call}");
        assert_eq!(session(&store, None).await, first);
    }
}

/// The release's script for decisions on buckets, without its clock.
fn released_take() -> Option<String> {
    let mut script = String::new();
    for name in
        "numbers core slots tables take_load tally receipt_pages receipts usage take_slots take take_save"
            .split(' ')
    {
        let file = format!("{RELEASE}:crates/store/src/redis/scripts/{name}.lua");
        let shown =
            Command::new("git").args(["show", &file]).current_dir(env!("CARGO_MANIFEST_DIR")).output();
        script += &String::from_utf8(shown.ok().filter(|shown| shown.status.success())?.stdout).unwrap();
    }
    Some(script)
}

fn doubles(numbers: &[i64]) -> Bytes {
    numbers.iter().flat_map(|number| (*number as f64).to_le_bytes()).collect()
}

/// Takes one token from `b` at the time `at`, as a replica of the release does. Returns the level that is
/// left, or the letter of a refusal.
async fn take_as_released(admin: &Client, script: &str, b: TestBucket, at: Micros) -> Result<i64, char> {
    let [(meta_key, meta), (bucket_key, _)] = stored(admin).await;
    let args = vec![
        Bytes::from([&doubles(&[-1])[..], &meta[8..16]].concat()),
        doubles(&[at.0, at.0]),
        doubles(&[b.shape.rate().0, b.shape.cap.0, 0, 0, -1, 0, 0]),
        // One bucket and no other keys, and then one request with one charge on it: see its `take.lua`.
        doubles(&[1, 0, 0, 0, 1, 1, 1, 2, Tokens::whole(1).0]),
    ];
    let args: Vec<Value> = args.into_iter().map(Value::Bytes).collect();
    let script = format!("local TIME = {}\n{script}", at.0);
    let answer: Bytes = admin.eval(script, vec![meta_key, bucket_key], args).await.unwrap();
    // The answer ends with the new level.
    let level = answer.last_chunk().filter(|_| answer[0] == b'K').ok_or(char::from(answer[0]))?;
    Ok(Tokens(f64::from_le_bytes(*level) as i64).floor())
}

#[tokio::test]
#[ignore = "long"]
async fn a_replica_of_the_last_release_spends_a_lease_as_long_as_the_liveness() {
    let script =
        released_take().unwrap_or_else(|| panic!("needs the commit {RELEASE}: fetch the full history"));
    let redis = Redis::start(&[]).await;
    let (store, session) = full_store(&redis.config()).await;
    let (admin, b, deadline) = (redis.admin().await, bucket(1, 0, 10), store.now() + HOUR);
    let released = async |at| take_as_released(&admin, &script, b, at).await;
    store.renew(session, live(1, deadline)).await.unwrap();
    let own_deadline = lease_keeping(&store, &[b], 1, KEPT).await;
    assert_eq!(released(store.now()).await, Err('T'), "the placeholder of a fence admits nobody");

    retry(|| store.publish(session, Some(publication()))).await;
    assert_eq!(released(own_deadline - Micros(1)).await, Ok(29));
    pass_deadline(&AnyStore::Redis(store.clone()), own_deadline).await;
    assert_eq!(spend(&store, b, 1).await, Ok((true, 28)), "its write keeps the incarnation");
    assert_eq!(released(deadline - Micros(1)).await, Ok(27));
    assert_eq!(released(deadline).await, Ok(9), "only the reserve is left");
}
