//! The books balance, and where they do not, the audit, the balance, the metrics and the alert say so.

use crate::customers::fixture::{DEADLINE, answers, check, put, report, spend, top_up, usage};
use crate::replicas::fixture::{metric, not_ready, replica_of};
use crate::support::browser::Browser;
use crate::support::cluster::{Cluster, Plan, REGIONS};
use crate::support::daemon::{Daemon, Settings};
use crate::support::load::{History, LoadSpec, Steady};
use crate::support::patience::hang_or;
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::command;
use crate::trouble::prometheus::Prometheus;
use serde_json::{Value, json};

/// A single region has a reserve of 27,000 of each quota.
const POLICIES: &str = "
x-sold: &sold { match: [{ key: customer }], customer_key: customer, usage: { keep: 40d } }
x-year: &year { <<: *sold, limit: { quota: 90000, per: year } }
policies:
  - { <<: *year, name: plan, domain: plan, mode: strict, reserve: 30%, wait: 5s }
  - { <<: *year, name: other, domain: other, mode: strict, reserve: 30%, wait: 5s }
  - { <<: *year, name: split, domain: split, mode: split }
  - { <<: *sold, name: credit, domain: credit, limit: { quota: 0, per: never }, mode: strict, wait: 5s }
  - { name: plain, domain: plain, match: [{ key: customer }], limit: { rate: 10/s }, mode: strict }
";
const ACME: (&str, &str) = ("plan", "acme");
const MENDED: &str = "quorate_reconciled_buckets_total";

async fn alone() -> (Redis, Daemon) {
    let redis = Redis::start().await;
    let settings = Settings { env: Plan::patient(), ..Settings::alone(&redis.url(), POLICIES) };
    let daemon = Daemon::start(settings).await;
    (redis, daemon)
}

/// The store has lost its data while the daemon was dead, so nobody knows whether 1,000 is all that was used.
pub async fn with_unbalanced_bucket() -> (Redis, Daemon) {
    let (redis, mut daemon) = alone().await;
    spend(&daemon.api(), ACME, 1_000).await;
    usage(&daemon.admin(), ACME, &[1_000]).await;
    daemon.kill();
    redis.cli(&["FLUSHALL"]).await;
    daemon.spawn();
    daemon.ready().await;
    (redis, daemon)
}

/// Waits until `quorate audit` exits with this `code` and prints `text`. Returns all that it has printed.
async fn audit(daemon: &Daemon, code: i32, text: &str) -> String {
    eventually(&format!("the audit exits with {code} and says `{text}`"), hang_or(DEADLINE), || async {
        let (found, told) = command(daemon, &["audit"]).await;
        hold(found == Some(code) && told.contains(text), || format!("{found:?}: {told}")).map(|()| told)
    })
    .await
}

async fn page(daemon: &Daemon, query: &str) -> Value {
    let answer = daemon.admin().get(&format!("/v1/audit?{query}")).await.expect("an answer");
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.json()
}

async fn balance(daemon: &Daemon, (policy, customer): (&str, &str)) -> Value {
    let activity =
        daemon.admin().get(&format!("/v1/customers/{customer}/activity")).await.expect("an answer");
    let balances = activity.json()["balances"].as_array().cloned().unwrap_or_default();
    balances.into_iter().find(|of| of["policy"] == policy).unwrap_or_else(|| panic!("{activity:?}"))
}

/// Waits until `withheld list` prints `text`.
async fn lists(daemon: &Daemon, text: &str) {
    eventually(&format!("`{text}` is listed"), hang_or(DEADLINE), || async {
        let (_, told) = command(daemon, &["withheld", "list"]).await;
        hold(told.contains(text), || told)
    })
    .await;
}

async fn give_back(daemon: &Daemon, policy: &str) {
    eventually("it is given back", hang_or(DEADLINE), || async {
        let (code, told) =
            command(daemon, &["withheld", "give-back", "--policy", policy, "--reason", "x"]).await;
        hold(code == Some(0) && told.contains(&format!("`{policy}` gives back")), || told)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_busy_cluster_balances_without_help_and_a_region_that_is_down_is_named() {
    let mut cluster =
        Cluster::start(Plan { policies: POLICIES.into(), env: Plan::patient(), ..Plan::default() }).await;
    let (apis, daemon) = (cluster.apis(), &cluster.daemons[0]);
    put(&daemon.admin(), "acme", json!({})).await;
    assert_eq!(top_up(&daemon.admin(), ("credit", "acme"), 5_000, "order 1").await.status, 200);
    for (api, bucket) in apis.iter().zip([ACME, ("credit", "acme"), ("split", "acme")]) {
        spend(api, bucket, 700).await;
    }
    // More than one query between regions holds.
    for customer in 0..600 {
        spend(&apis[customer % 3], ("other", &format!("c{customer}")), 1).await;
    }
    let busy = LoadSpec::new("busy", "plan", &[("customer", "acme")]);
    let load = Steady::start(&busy, &apis, &[30, 30, 30], &History::default());
    let told = audit(daemon, 0, "checked 602 buckets: the books balance\n").await;
    assert!(
        told.starts_with("not checked: 1 bucket of `split`: a `split` policy keeps no books\n"),
        "{told}"
    );
    for daemon in cluster.daemons.iter().cycle().take(9) {
        // On a busy machine, a region may miss its turn.
        let (code, told) = command(daemon, &["audit"]).await;
        assert!(code == Some(0) || told.contains("no difference") && told.contains("in time"), "{told}");
    }
    drop(load);
    assert_eq!(balance(daemon, ACME).await["withheld"], 0);
    assert_eq!(balance(daemon, ("plan", "newcomer")).await["withheld"], 0);
    assert_eq!(balance(daemon, ("split", "acme")).await["withheld"], json!(null));
    pages_and_filters(daemon).await;
    for daemon in &cluster.daemons {
        metric(daemon, MENDED, |count| count == 0.0).await;
    }

    cluster.redis[1].freeze();
    audit(daemon, 2, &format!("602 buckets in {}: it", REGIONS[1])).await;
    cluster.redis[1].thaw();
    audit(daemon, 0, "the books balance").await;
    cluster.daemons[2].kill();
    let told =
        audit(&cluster.daemons[0], 2, &format!("602 buckets in {}: it is unreachable", REGIONS[2])).await;
    assert!(told.ends_with("not every region was read; audit again when all answer\n"), "{told}");
}

async fn pages_and_filters(daemon: &Daemon) {
    let (mut checked, mut query) = (Vec::new(), "policy=other&limit=250".to_owned());
    loop {
        let page = page(daemon, &query).await;
        checked.push(page["checked"].as_u64().expect("a number"));
        let Some(next) = page["next"].as_str() else { break };
        query = format!("policy=other&limit=250&after={next}");
    }
    assert!(checked.iter().sum::<u64>() == 600 && checked.iter().all(|count| *count <= 250), "{checked:?}");
    assert_eq!(page(daemon, "customer=acme").await["checked"], 2);
    let (code, told) =
        command(daemon, &["audit", "--customer", "acme", "--policy", "credit", "--json"]).await;
    let totals = json!({ "checked": 1, "unbalanced": 0, "unchecked": [] });
    assert_eq!((code, serde_json::from_str(&told).ok()), (Some(0), Some(totals)));
    for (query, status, text) in [
        ("after=1", 400, "is no cursor"),
        ("limit=0", 400, "is no size"),
        ("polciy=plan", 400, "`policy`"),
        ("policy=nothing", 404, "there is no policy"),
        ("policy=plain", 409, "counts no usage"),
    ] {
        let answer = daemon.admin().get(&format!("/v1/audit?{query}")).await.expect("an answer");
        assert!(answer.status == status && answer.text.contains(text), "{query}: {answer:?}");
    }
    let (code, told) = command(&replica_of(daemon).await, &["audit"]).await;
    assert!(code == Some(2) && told.contains(&daemon.admin().url()), "{told}");
}

/// The key of the only bucket that has a count of usage.
async fn bucket_key(redis: &Redis) -> String {
    let keys = redis.keys().await;
    let counted = keys.iter().filter_map(|key| key.strip_suffix('u'));
    let found = Vec::from_iter(counted.filter(|bucket| keys.iter().any(|key| key == bucket)));
    assert_eq!(found.len(), 1, "{keys:?}");
    found[0].to_owned()
}

/// Damages a bucket until both forms of the command list it: the daemon may mend it within two seconds.
/// Returns the table, and the bucket in JSON.
async fn caught(daemon: &Daemon, mut damage: impl AsyncFnMut()) -> (String, Value) {
    for _ in 0..5 {
        damage().await;
        let (table, lines) = tokio::join!(command(daemon, &["audit"]), command(daemon, &["audit", "--json"]));
        audit(daemon, 0, "checked 1 bucket: the books balance").await;
        if (table.0, lines.0) == (Some(1), Some(1)) {
            return (table.1, serde_json::from_str(lines.1.lines().next().expect("a line")).expect("JSON"));
        }
    }
    panic!("the audit has never found the damage");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_key_that_is_changed_or_deleted_in_redis_is_found_and_mended() {
    let (redis, daemon) = alone().await;
    let (api, bucket, mut used) = ([daemon.api()], ("plan", "a\u{202e}b"), 0);
    let (table, found) = caught(&daemon, async || {
        spend(&api[0], bucket, 500).await;
        let key = bucket_key(&redis).await;
        redis.cli(&["COPY", &key, "before", "REPLACE"]).await;
        assert_eq!(check(&api[0], bucket, -200).await.status, 200);
        used += 300;
        usage(&daemon.admin(), bucket, &[used]).await;
        redis.cli(&["COPY", "before", &key, "REPLACE"]).await;
    })
    .await;
    let amounts = ["limit", "corrected", "used", "remaining", "difference"].map(|field| found[field].clone());
    assert_eq!(json!(amounts), json!([90_000, 0, used, 89_800 - used, 200]), "{found}");
    assert_eq!((&found["customer"], &found["goes_back_by_itself"]), (&json!(bucket.1), &json!(true)));
    assert!(table.contains(r"customer=a\u{202e}b") && table.contains("needs no operator"), "{table}");
    answers(&api, bucket, "remaining", 90_000 - used).await;
    metric(&daemon, MENDED, |count| count >= 1.0).await;

    let (_, found) = caught(&daemon, async || {
        spend(&api[0], bucket, 100).await;
        used += 100;
        redis.cli(&["DEL", &bucket_key(&redis).await]).await;
    })
    .await;
    assert!(found["difference"].as_i64().is_some_and(|tokens| tokens <= -100), "{found}");
    answers(&api, bucket, "remaining", 90_000 - used).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn data_that_is_lost_with_its_daemon_shows_everywhere_until_it_is_given_back() {
    let (_redis, daemon) = with_unbalanced_bucket().await;
    let prometheus = Prometheus::start(std::slice::from_ref(&daemon)).await;
    audit(&daemon, 1, "1 waiting for `quorate withheld give-back --policy plan --reason WHY`\n").await;
    let found = eventually("the new store is read", DEADLINE, || async {
        let page = page(&daemon, "").await;
        hold(page["unchecked"] == json!([]), || page.to_string()).map(|()| page["unbalanced"][0].clone())
    })
    .await;
    assert_eq!((&found["difference"], &found["remaining"]), (&json!(26_000), &json!(63_000)), "{found}");
    let shown = balance(&daemon, ACME).await;
    assert_eq!((&shown["withheld"], &shown["remaining"]), (&json!(26_000), &json!(63_000)), "{shown}");
    let (_, told) = command(&daemon, &["customers", "activity", "acme"]).await;
    assert!(told.contains("63000, 26000 withheld"), "{told}");
    metric(&daemon, "quorate_withheld_buckets", |count| count == 1.0).await;
    metric(&daemon, "quorate_withheld_tokens", |tokens| tokens == 26_000.0).await;
    prometheus.fires(&["QuorateUnbalanced"]).await;

    give_back(&daemon, "plan").await;
    audit(&daemon, 0, "checked 1 bucket: the books balance").await;
    answers(&[daemon.api()], ACME, "remaining", 89_000).await;
    assert_eq!(balance(&daemon, ACME).await["withheld"], 0);
    prometheus.is_quiet(&["QuorateUnbalanced"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_loss_only_what_an_unanswered_charge_may_have_spent_waits_for_an_operator() {
    let (mut redis, daemon) = alone().await;
    let (api, idle, debtor) = (daemon.api(), ("plan", "idle"), ("other", "debtor"));
    for bucket in [ACME, idle] {
        spend(&api, bucket, 1_000).await;
        usage(&daemon.admin(), bucket, &[1_000]).await;
    }
    report(&api, debtor, 95_000).await;
    usage(&daemon.admin(), debtor, &[95_000]).await;
    // Until then, the member cannot know that it has no replicas.
    tokio::time::sleep(std::time::Duration::from_secs(6)).await;
    redis.freeze();
    let (first, second) = tokio::join!(check(&api, ACME, 5), check(&api, debtor, 5));
    assert!(first.status != 200 && second.status != 200, "{first:?} {second:?}");
    redis.kill();
    redis.up().await;

    lists(&daemon, "`plan`: 1 bucket lacks 26000 tokens until ").await;
    answers(&[daemon.api()], idle, "remaining", 89_000).await;
    // The unanswered charge could only add to a debt, so that needs no operator.
    let told =
        audit(&daemon, 1, "1 unbalanced, 1 waiting for `quorate withheld give-back --policy plan").await;
    assert!(told.contains("customer=acme"), "{told}");
    assert_eq!(top_up(&daemon.admin(), debtor, 6_000, "order 1").await.status, 200);
    answers(&[daemon.api()], debtor, "remaining", 1_000).await;
    let (_, status) = command(&daemon, &["status"]).await;
    assert!(status.contains("withheld `plan`: 1 bucket lacks 26000 tokens"), "{status}");
    let browser = Browser::start().await;
    browser.open(&format!("{}/console#/customers/acme", daemon.admin().url())).await;
    browser.shows(".banner", "plan: 1 bucket lacks 26", HANG).await;
    browser.shows("[aria-label='Balance of plan']", "26,000 withheld", HANG).await;
    eventually("no metric says that every caller lacks something", HANG, || async {
        let metrics = daemon.admin().get("/metrics").await?.text;
        hold(!metrics.contains("quorate_withheld_ratio{"), || "it does".into())
    })
    .await;

    give_back(&daemon, "plan").await;
    audit(&daemon, 0, "checked 3 buckets: the books balance").await;
    lists(&daemon, "nothing is withheld").await;
    answers(&[daemon.api()], ACME, "remaining", 89_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_standby_in_charge_answers_for_its_region() {
    let mut cluster = Cluster::start(Plan { policies: POLICIES.into(), ..Plan::default() }).await;
    let member = &cluster.daemons[0];
    let mut standby = Daemon::down(member.standby_settings());
    standby.spawn();
    not_ready(&standby, "quorate region add").await;
    let (name, url) = (format!("{}-standby", REGIONS[0]), standby.peer_url());
    let (code, told) = command(member, &["region", "add", &name, "--url", &url, "--standby"]).await;
    assert_eq!(code, Some(0), "{told}");
    // Without a replica, a standby has no callers to take over for.
    let (_replica, ()) = tokio::join!(replica_of(member), standby.ready());
    spend(&member.api(), ACME, 700).await;
    audit(&standby, 0, "checked 1 bucket: the books balance").await;
    cluster.daemons[0].kill();
    for daemon in [&cluster.daemons[1], &standby] {
        audit(daemon, 0, "checked 1 bucket: the books balance").await;
    }
}
