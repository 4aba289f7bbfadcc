//! After an erasure, the name is nowhere.

use super::fixture::{put, report, send, spend, top_up, usage};
use super::support::lists;
use crate::support::client::Api;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, Settings, quorate};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use reqwest::Method;
use serde_json::json;
use std::path::{Path, PathBuf};

const NAME: &str = "erika-mustermann";
const FREE_USER: &str = "max-musterfrau";
const NOTE: &str = "iban-de02120300";
/// `unsold` has the name without a `customer_key`, and `untold` is credit without usage.
const POLICIES: &str = "
x-sold: &sold { match: [{ key: customer }], customer_key: customer, mode: strict, wait: 5s }
x-kept: &kept { <<: *sold, usage: { keep: 40d } }
policies:
  - { <<: *kept, name: plan, domain: plan, limit: { quota: 900, per: year }, then: credit }
  - { <<: *kept, name: credit, domain: plan, limit: { quota: 0, per: never } }
  - { <<: *sold, name: untold, domain: untold, limit: { quota: 0, per: never } }
  - { <<: *sold, name: rate, domain: rate, limit: { rate: 1/d, burst: 30 } }
  - { <<: *kept, name: served, domain: served, limit: { quota: 900, per: year }, mode: approximate,
      on_fault: serve }
  - { name: unsold, domain: unsold, match: [{ key: customer }], mode: strict, wait: 5s,
      limit: { quota: 900, per: year }, usage: { keep: 40d } }
";

fn has(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|part| part == text.as_bytes())
}

/// The files below `folder` that have the `text`.
fn files_with(folder: &Path, text: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let found = |path: PathBuf| match std::fs::read(&path) {
        Ok(bytes) => Vec::from_iter(has(&bytes, text).then_some(path)),
        Err(_) => files_with(&path, text),
    };
    paths.flat_map(found).collect()
}

/// A fresh dump. Compression would hide a name from the search.
async fn dump(redis: &Redis) -> Vec<u8> {
    assert_eq!(redis.cli(&["CONFIG", "SET", "rdbcompression", "no"]).await, "OK");
    assert_eq!(redis.cli(&["SAVE"]).await, "OK");
    let setting = redis.cli(&["CONFIG", "GET", "dir"]).await;
    std::fs::read(Path::new(setting.lines().last().unwrap()).join("dump.rdb")).unwrap()
}

/// Where the `text` is: in the daemons' folders and states, and in the stores.
async fn places(daemons: &[&Daemon], stores: &[&Redis], text: &str) -> Vec<String> {
    let files = daemons.iter().flat_map(|daemon| files_with(&daemon.data_dir(), text));
    let mut found = Vec::from_iter(files.map(|path| path.display().to_string()));
    for daemon in daemons {
        let state = daemon.state().await.unwrap().to_string();
        found.extend(state.contains(text).then(|| format!("the state of {}", daemon.admin().url())));
    }
    for redis in stores {
        found.extend(has(&dump(redis).await, text).then(|| redis.url()));
    }
    found
}

async fn is_in(daemons: &[&Daemon], stores: &[&Redis], text: &str, parts: &[&str]) {
    eventually(&format!("{text} is in {parts:?}"), HANG, || async {
        let found = places(daemons, stores, text).await;
        hold(parts.iter().all(|part| found.iter().any(|place| place.contains(part))), || format!("{found:?}"))
    })
    .await;
}

async fn is_gone(daemons: &[&Daemon], stores: &[&Redis], texts: &[&str]) {
    for text in texts {
        eventually(&format!("{text} is gone"), HANG, || async {
            let found = places(daemons, stores, text).await;
            hold(found.is_empty(), || format!("{found:?}"))
        })
        .await;
    }
}

/// The exit code and all that is printed.
pub async fn run(admin: &Api, line: &str) -> (i32, String) {
    let output = quorate(&Vec::from_iter(line.split(' ').chain(["--admin", &admin.url()]))).await;
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

async fn erase(admin: &Api, name: &str) -> String {
    let (code, text) = run(admin, &format!("customers erase {name} --yes --reason asked-by-{name}")).await;
    assert_eq!(code, 0, "{text}");
    text
}

async fn are_remaining(admin: &Api, name: &str, remaining: [u64; 3]) {
    let path = format!("/v1/customers/{name}/activity");
    eventually(&format!("{name} has {remaining:?} left"), HANG, || async {
        let answer = admin.get(&path).await?;
        let balances = answer.json()["balances"].as_array().cloned().unwrap_or_default();
        let left = |policy| {
            balances.iter().find(|of| of["policy"] == policy).and_then(|of| of["remaining"].as_u64())
        };
        hold(["plan", "credit", "untold"].map(left) == remaining.map(Some), || answer.text)
    })
    .await;
}

/// Registers the customer, who buys credit, and uses it beyond its plan in all `apis`.
async fn sell(admin: &Api, apis: &[Api]) {
    put(admin, NAME, json!({})).await;
    for policy in ["credit", "untold"] {
        assert_eq!(top_up(admin, (policy, NAME), 1_000, NOTE).await.status, 200);
    }
    for api in apis {
        spend(api, ("plan", NAME), 1_200 / apis.len() as i64).await;
        spend(api, ("untold", NAME), 300 / apis.len() as i64).await;
        spend(api, ("unsold", NAME), 1).await;
        spend(api, ("plan", "other"), 30 / apis.len() as i64).await;
    }
    usage(admin, ("credit", NAME), &[300]).await;
    usage(admin, ("plan", NAME), &[900]).await;
    usage(admin, ("unsold", NAME), &[apis.len() as i64]).await;
    usage(admin, ("plan", "other"), &[30]).await;
}

#[tokio::test]
async fn three_regions_keep_no_copy_of_the_name_although_one_was_down() {
    let plan = Plan { policies: POLICIES.into(), env: Plan::patient(), ..Plan::default() };
    let mut cluster = Cluster::start(plan).await;
    let leader = cluster.agreed_leader(HANG, &[0, 1, 2]).await;
    let (down, admin, apis) = ((leader + 1) % 3, cluster.daemons[leader].admin(), cluster.apis());
    sell(&admin, &apis).await;
    // An open estimate has the name in its id.
    let open = json!({"domain": "served", "attributes": {"customer": NAME}, "id": NAME, "estimate": true});
    assert!(send(&apis[0], Method::POST, "/v1/check", &open, &[]).await.json()["open_ms"].is_u64());
    lists(&admin, "/v1/usage?policy=served", ("usage", &["/held"]), json!([[1]])).await;
    let reset = json!({ "reason": NOTE });
    for policy in ["rate", "unsold"] {
        let path = format!("/v1/buckets/{policy}/reset?customer={NAME}");
        assert_eq!(send(&admin, Method::POST, &path, &reset, &[]).await.status, 200);
    }
    for api in &apis {
        assert_eq!(api.check("rate", &[("customer", FREE_USER)], 31).await.status, 429);
    }
    for (daemon, redis) in cluster.daemons.iter().zip(&cluster.redis) {
        is_in(&[daemon], &[redis], NAME, &[".wal", "events.json", "redis://"]).await;
        is_in(&[daemon], &[], FREE_USER, &["denials"]).await;
    }

    // The first erasure leaves snapshots with the second name.
    erase(&admin, FREE_USER).await;
    is_gone(&Vec::from_iter(&cluster.daemons), &[], &[FREE_USER]).await;
    for daemon in &cluster.daemons {
        is_in(&[daemon], &[], NAME, &[".snapshot"]).await;
    }
    spend(&apis[down], ("unsold", NAME), 1).await;
    cluster.daemons[down].kill();
    eventually("the answer names the region that is down", HANG, || async {
        let (_, text) = run(&admin, &format!("customers erase {NAME} --dry-run")).await;
        hold(text.contains(&format!("in {} only after it is back", REGIONS[down])), || text)
    })
    .await;
    erase(&admin, NAME).await;
    let up = [leader, (leader + 2) % 3];
    is_gone(&up.map(|at| &cluster.daemons[at]), &up.map(|at| &cluster.redis[at]), &[NAME, NOTE]).await;

    cluster.daemons[down].spawn();
    cluster.daemons[down].ready().await;
    is_gone(&Vec::from_iter(&cluster.daemons), &Vec::from_iter(&cluster.redis), &[NAME, NOTE]).await;
    usage(&admin, ("plan", "other"), &[30]).await;

    put(&admin, NAME, json!({})).await;
    top_up(&admin, ("untold", NAME), 40, "new").await;
    are_remaining(&admin, NAME, [900, 0, 40]).await;
    spend(&apis[leader], ("plan", NAME), 7).await;
    usage(&admin, ("plan", NAME), &[7]).await;
    eventually("the books balance", HANG, || async {
        let (code, text) = run(&admin, "audit").await;
        hold(code == 0, || text)
    })
    .await;
}

#[tokio::test]
async fn usage_that_waits_for_the_log_or_for_redis_does_not_bring_the_name_back() {
    let cluster = Cluster::start(Plan { policies: POLICIES.into(), ..Plan::default() }).await;
    let leader = cluster.agreed_leader(HANG, &[0, 1, 2]).await;
    let (admin, [cut_off, frozen]) = (cluster.daemons[leader].admin(), [1, 2].map(|at| (leader + at) % 3));
    put(&admin, NAME, json!({})).await;
    cluster.cut_off(cut_off);
    cluster.redis[frozen].freeze();
    for (at, file) in [(cut_off, "unreported"), (frozen, "backlog")] {
        for name in [NAME, "other"] {
            report(&cluster.daemons[at].api(), ("served", name), 5).await;
        }
        is_in(&[&cluster.daemons[at]], &[], NAME, &[file]).await;
    }

    erase(&admin, NAME).await;
    cluster.heal(cut_off);
    cluster.redis[frozen].thaw();
    usage(&admin, ("served", "other"), &[10]).await;
    is_gone(&Vec::from_iter(&cluster.daemons), &Vec::from_iter(&cluster.redis), &[NAME]).await;
    lists(&admin, "/v1/usage", ("usage", &["/values/customer", "/used"]), json!([["other", 10]])).await;
}

#[tokio::test]
async fn counts_from_before_a_loss_of_data_go_too() {
    let redis = Redis::start().await;
    let daemon = Daemon::start(Settings::alone(&redis.url(), POLICIES)).await;
    let (admin, api) = (daemon.admin(), daemon.api());
    for name in [NAME, "other"] {
        report(&api, ("served", name), 5).await;
        usage(&admin, ("served", name), &[5]).await;
    }
    // Like a failover, this makes the region give up keys that Redis still has.
    assert_eq!(redis.cli(&["DEL", "q2:test:solo:meta"]).await, "1");
    eventually("the region has new data", HANG, || async {
        hold(daemon.log().matches("a new session with the store").count() > 1, || daemon.log())
    })
    .await;
    is_in(&[], &[&redis], NAME, &["redis://"]).await;

    erase(&admin, NAME).await;
    is_gone(&[&daemon], &[&redis], &[NAME]).await;
    assert!(has(&dump(&redis).await, "other"));
}

#[tokio::test]
async fn a_witness_and_the_book_of_replicas_lose_the_name_too() {
    let plan = Plan { policies: POLICIES.into(), ..Plan::default() };
    let cluster = Cluster::start_among(plan, "", &[REGIONS[2]]).await;
    let admin = cluster.daemons[0].admin();
    put(&admin, NAME, json!({ "anchor": "2026-03-17", "limits": { "plan": 5_000 } })).await;
    let replica = Daemon::start(cluster.daemons[0].replica_settings()).await;
    let (daemons, stores) = (Vec::from_iter(&cluster.daemons), [&cluster.redis[0]]);
    is_in(&daemons[2..], &stores, NAME, &[".wal", "redis://"]).await;
    put(&admin, "other", json!({ "limits": { "plan": 7_000 } })).await;
    spend(&replica.api(), ("plan", NAME), 2_000).await;
    usage(&admin, ("plan", NAME), &[2_000]).await;

    erase(&admin, NAME).await;
    is_gone(&daemons, &stores, &[NAME]).await;
    spend(&replica.api(), ("plan", "other"), 6_000).await;
    assert_eq!(replica.api().check("plan", &[("customer", NAME)], 901).await.status, 429);
    assert!(!cluster.daemons[0].log().contains("ERROR"), "{}", cluster.daemons[0].log());
}

#[tokio::test]
async fn an_erasure_names_the_money_at_stake_and_a_name_that_returns_starts_anew() {
    let settings = Settings { redis: None, ..Settings::alone("", POLICIES) };
    let daemon = Daemon::start(settings).await;
    let (admin, api) = (daemon.admin(), daemon.api());
    sell(&admin, &[daemon.api()]).await;
    let path = format!("/v1/customers/{NAME}/erase");
    let ask =
        async |query: &str| admin.request(Method::POST, &format!("{path}{query}"), "", &[]).await.unwrap();

    let plan = ask("?dry_run=1").await.json();
    let stakes = plan["money"].as_array().unwrap().iter().map(|of| json!([of["policy"], of["amount"]]));
    let mut stakes = Vec::from_iter(stakes.map(|stake| stake.to_string()));
    stakes.sort();
    assert_eq!(stakes.concat(), r#"["credit",700]["plan",900]["unsold",1]["untold",700]"#);
    assert_eq!((&plan["rows"], &plan["dry_run"]), (&json!(3), &json!(true)));
    for (query, status) in [("", 409), ("?max_at_stake=2300", 409), ("?max_at_stake=x", 400), ("?dry=1", 400)]
    {
        assert_eq!(ask(query).await.status, status, "{query}");
    }
    let (code, text) = run(&admin, &format!("customers erase {NAME}")).await;
    assert!(code != 0 && text.contains("700 of unspent credit") && text.contains("--yes"), "{text}");
    usage(&admin, ("plan", NAME), &[900]).await;

    let text = erase(&admin, NAME).await;
    assert!(text.contains("the last copy will be gone by 2") && text.contains("backups"), "{text}");
    assert_eq!(ask("?max_at_stake=any").await.status, 404);
    lists(&admin, "/v1/usage", ("usage", &["/values/customer", "/used"]), json!([["other", 30]])).await;
    is_gone(&[&daemon], &[], &[NAME, NOTE]).await;

    put(&admin, NAME, json!({})).await;
    are_remaining(&admin, NAME, [900, 0, 0]).await;
    assert_eq!(top_up(&admin, ("credit", NAME), 1_000, NOTE).await.json()["repeated"], true);
    top_up(&admin, ("credit", NAME), 50, "new").await;
    spend(&api, ("plan", NAME), 920).await;
    usage(&admin, ("credit", NAME), &[20]).await;
    are_remaining(&admin, NAME, [0, 30, 0]).await;
}
