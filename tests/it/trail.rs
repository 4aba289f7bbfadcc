//! What operators can look up afterwards: policy history, rollbacks, events, and the commands' JSON.

use crate::support::cluster::{Cluster, Plan};
use crate::support::daemon::{Daemon, QUORATE, Settings, quorate};
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::logs;
use serde_json::{Value, json};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(60);
const POLICIES: &str = "
policies:
  - { name: plan, domain: api, match: [{ key: tenant }, { key: secret }], limit: { quota: 90, per: year },
      mode: strict, reserve: 0%, wait: 5s }
  - { name: logins, domain: auth, match: [{ key: user }], limit: { rate: 6/m }, mode: split }
  - { name: health, domain: api, match: [{ key: path }], unlimited: true }
";

/// Runs a command against a daemon, checks its exit code, and returns its output and its errors.
pub async fn run(daemon: &Daemon, command: &str, code: i32) -> (String, String) {
    let line = format!("{command} --admin {}", daemon.admin().url());
    let output = quorate(&line.split(' ').collect::<Vec<_>>()).await;
    assert_eq!(output.status.code(), Some(code), "{command}: {output:?}");
    [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("text")).into()
}

pub async fn json_of(daemon: &Daemon, command: &str) -> Value {
    serde_json::from_str(&run(daemon, &format!("{command} --json"), 0).await.0).expect("one JSON document")
}

pub fn file(daemon: &Daemon, text: &str) -> String {
    let path = daemon.config_file().with_file_name("next.yaml");
    std::fs::write(&path, text).expect("the file is written");
    path.display().to_string()
}

/// Waits for events with this text, and returns them.
async fn events(daemon: &Daemon, text: &str) -> Vec<Value> {
    eventually(text, HANG, || async {
        let all = daemon.state().await?["events"].take();
        let matches = |event: &&Value| event["text"].as_str().is_some_and(|found| found.contains(text));
        let found: Vec<Value> = all.as_array().into_iter().flatten().filter(matches).cloned().collect();
        hold(!found.is_empty(), || all.to_string()).map(|()| found)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_and_resets_leave_a_trail_in_every_region() {
    let plan = Plan { policies: POLICIES.into(), ..Plan::default() };
    let mut cluster = Cluster::start_among(plan, "redact: [secret]\n", &["us-east"]).await;
    let [first, second, _] = &cluster.daemons[..] else { unreachable!() };
    let original = run(first, "policies show", 0).await.0;

    let renamed = file(first, &POLICIES.replace("name: plan", "name: tier").replace("6/m", "9/m"));
    run(first, &format!("policies apply {renamed} --if-version 7"), 1).await;
    run(first, &format!("policies apply {renamed} --reason {}", "x".repeat(401)), 1).await;
    let apply = format!("policies apply {renamed} --if-version 1 --by zoë --reason a&b=#1");
    let (_, warning) = run(first, &apply, 0).await;
    assert!(warning.contains("`plan` is renamed to `tier`") && warning.contains("second quota"), "{warning}");
    let mut entry = json_of(first, "policies history").await["history"][0].take();
    entry["at"].take().as_str().expect("a time").parse::<jiff::Timestamp>().expect("RFC 3339");
    let expected = json!({
        "version": 2, "at": null, "by": "zoë at 127.0.0.1", "region": "ap-south", "reason": "a&b=#1",
        "restores": null, "added": ["tier"], "changed": ["logins"], "removed": ["plan"],
    });
    assert_eq!(entry, expected);
    let details = run(first, "policies history 2", 0).await.0;
    assert!(["a&b=#1", "6/m", "9/m"].iter().all(|part| details.contains(part)), "{details}");

    // Without a terminal the command does not ask. It accepts a limit, and prints the rollback command.
    let empty = format!("policies apply {}", file(first, "policies: []"));
    assert!(run(first, &format!("{empty} --max-removals 2"), 1).await.1.contains("removes 3"));
    let (_, warning) = run(first, &empty, 0).await;
    assert!(warning.contains("removes 3 of 3") && warning.contains("policies rollback 2"), "{warning}");
    assert_eq!(run(first, "policies show --version 1", 0).await.0, original);
    assert!(run(first, "policies rollback 9", 1).await.1.contains("choose from 1 to 3"));
    assert_eq!(json_of(first, "policies rollback 1 --dry-run").await["version"], 4);
    events(second, "version 3 is in force").await;
    assert_eq!(json_of(second, "policies rollback 1 --if-version 3 --reason oops").await["version"], 4);
    assert_eq!(run(second, "policies show", 0).await.0, original);

    for daemon in &cluster.daemons {
        events(daemon, "version 4 is in force, restored from version 1").await;
    }
    // Neither a witness nor a region without a reserve takes part in this reset.
    run(second, "bucket reset --policy plan --reason refund tenant=42 secret=hunter2", 0).await;
    let reset = "`plan`: the bucket tenant=42, secret=#";
    for daemon in &cluster.daemons {
        assert!(events(daemon, reset).await[0]["at"].as_str().is_some_and(|at| at.ends_with('Z')));
        logs(daemon, reset).await;
        assert!(!daemon.log().contains("hunter2"));
    }

    // A restarted region keeps its events, repeats none, and reports what it missed.
    let before = events(first, reset).await;
    assert!(cluster.daemons[0].stop().await.success());
    cluster.agreed_leader(HANG, &[1, 2]).await;
    run(&cluster.daemons[1], "policies rollback 2 --reason meanwhile", 0).await;
    cluster.daemons[0].spawn();
    cluster.daemons[0].ready().await;
    let first = &cluster.daemons[0];
    events(first, "meanwhile").await;
    assert_eq!(events(first, reset).await, before);
    assert_eq!(events(first, "version 4 is in force").await.len(), 1);
    assert_eq!(
        json_of(first, "policies history").await,
        json_of(&cluster.daemons[1], "policies history").await
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_terminal_is_asked_and_a_script_gets_json() {
    let mut daemon = Daemon::start(Settings { redis: None, ..Settings::alone("", POLICIES) }).await;
    let apply = format!("'{QUORATE}' policies apply {} >/dev/null", file(&daemon, "policies: []"));
    for (answer, code, version) in [("\n", 1, 1), ("yes\n", 0, 2)] {
        // `script` runs the command on a pseudo-terminal.
        let mut script = Command::new("script");
        script.args(["-qec", &apply, "/dev/null"]).env("QUORATE_ADMIN", daemon.admin().url());
        let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("`script` starts");
        child.stdin.as_mut().expect("a pipe").write_all(answer.as_bytes()).expect("the answer is typed");
        let output = child.wait_with_output().expect("it ends");
        assert!(String::from_utf8_lossy(&output.stdout).contains("[y/N]"), "{output:?}");
        assert_eq!(output.status.code(), Some(code));
        assert_eq!(json_of(&daemon, "policies show").await["version"], version);
    }

    let saved = file(&daemon, "an earlier file that everybody can read");
    assert_eq!(json_of(&daemon, &format!("snapshot save {saved}")).await["snapshot"]["policies"], 2);
    assert_eq!(std::fs::metadata(&saved).expect("a file").permissions().mode() & 0o777, 0o600);
    assert_eq!(json_of(&daemon, "region transfer-leader solo").await["done"], true);
    let foreign = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/config/envoy_ratelimit/mongo.yaml");
    for (arguments, field) in [
        (["snapshot", "show", &saved, "--json"], "/snapshot/cluster"),
        (["import", "envoy-ratelimit", foreign, "--json"], "/policies/0/name"),
    ] {
        let printed: Value = serde_json::from_slice(&quorate(&arguments).await.stdout).expect("JSON");
        assert!(printed.pointer(field).is_some_and(Value::is_string), "{printed}");
    }

    assert!(daemon.stop().await.success());
    std::fs::write(daemon.data_dir().join("events.json"), "{ torn").expect("the file is damaged");
    daemon.spawn();
    daemon.ready().await;
    assert!(daemon.log().contains("cannot read earlier events"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn many_idle_policies_add_nothing_to_the_metrics() {
    let rest = "match: [{ key: k }], limit: { rate: 900/h }, mode: approximate, max_overshoot: 10%";
    let policies: String = (0..500).map(|i| format!("- {{ name: p{i}, domain: d{i}, {rest} }}\n")).collect();
    let settings = Settings::alone("", &format!("policies:\n{policies}"));
    let daemon = Daemon::start(Settings { redis: None, ..settings }).await;
    assert_eq!(daemon.api().check("d7", &[("k", "1")], 1).await.status, 200);
    let text = eventually("the used policy has the series that alerts need", DEADLINE, || async {
        let text = daemon.admin().get("/metrics").await?.text;
        let names = ["decisions_total", "fallbacks_total", "policy_bound_tokens", "overdraft_bound_tokens"];
        let has = |name: &&str| text.contains(&format!("quorate_{name}{{region=\"solo\",policy=\"p7\""));
        hold(names.iter().all(has), || text.clone()).map(|()| text)
    })
    .await;
    assert_eq!(text.matches("policy=\"").count(), text.matches("policy=\"p7\"").count());
}
