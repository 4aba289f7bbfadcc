//! Short runs with real processes: correct daemons pass, and a planted bug is caught.

use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

const CHAOS: &str = env!("CARGO_BIN_EXE_quorate-chaos");

/// Buckets fill for three seconds. A spike then drains them and continues while every store is flushed.
const FLUSH_DURING_SPIKE: &str = "
title: Every Redis is flushed in the middle of a spike
about: A short one, for tests.
length: 9s
topology: { regions: [a, b, c], rtt: 20ms }
policies:
  - { name: p, domain: d, match: [ { key: k } ], limit: { rate: 30/s, burst: 90 }, mode: strict, reserve: 60% }
load:
  - { policy: p, bucket: { k: x }, rate: 5, over: both }
  - { policy: p, bucket: { k: x }, callers: 4, from: 3s, to: 8s }
timeline:
  - { at: 4500ms, flush: all }
expect:
  must: [strict-bound, conservation, answered, quiet-logs]
";

fn run(folder: &Path, extra_args: &[&str]) -> (Output, String) {
    run_scenario(FLUSH_DURING_SPIKE, folder, extra_args)
}

fn run_scenario(yaml: &str, folder: &Path, extra_args: &[&str]) -> (Output, String) {
    let scenario = folder.join("lost.yaml");
    std::fs::write(&scenario, yaml).expect("a scenario");
    let report = folder.join("report.html");
    let mut command = Command::new(CHAOS);
    // Run the daemons from this binary too, so that the test never picks up a stale `quorate`.
    command
        .args(["cluster", "--quorate", CHAOS, "--scenario"])
        .arg(&scenario)
        .arg("--report")
        .arg(&report)
        .args(extra_args);
    let output = command.output().expect("quorate-chaos starts");
    let text =
        format!("{}\n{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    (output, text)
}

fn temporary() -> tempfile::TempDir {
    tempfile::Builder::new().prefix("quorate-chaos-test-").tempdir().expect("a folder")
}

#[test]
#[ignore = "long"]
fn the_bound_holds_when_stores_are_flushed_during_a_spike() {
    let folder = temporary();
    let kept = folder.path().join("kept");
    let extra_args = ["--keep", &kept.display().to_string()];
    let (output, text) = run(folder.path(), &extra_args);
    assert_eq!(output.status.code(), Some(0), "{text}");
    let report = std::fs::read_to_string(folder.path().join("report.html")).expect("a report");
    assert!(report.contains("FLUSHALL") && report.contains("p k=x"));
    let history = std::fs::read(kept.join("history.json")).expect("a history");
    let history: quorate_checks::oracle::History = serde_json::from_slice(&history).expect("a history");
    assert!(history.requests.len() > 300, "{} requests", history.requests.len());
    assert!(history.samples.len() > 20, "{} samples", history.samples.len());
    assert_eq!(history.faults.len(), 1, "{:?}", history.faults);
}

#[test]
#[ignore = "long"]
fn double_leasing_is_caught_with_a_replay_command() {
    let folder = temporary();
    let (output, text) = run(folder.path(), &["--plant", "outstanding-not-counted"]);
    assert_eq!(output.status.code(), Some(1), "{text}");
    // If the machine is too busy to send a spike, only the ledger shows the bug.
    let seen = ["BROKEN strict-bound", "BROKEN conservation"].iter().any(|broken| text.contains(broken));
    assert!(seen, "{text}");
    let replay = text.lines().find(|line| line.starts_with("replay: ")).unwrap_or_else(|| panic!("{text}"));
    assert!(replay.contains("--seed 1") && replay.contains("--plant outstanding-not-counted"), "{replay}");
}

#[test]
#[ignore = "long"]
fn a_run_that_cannot_start_exits_with_2_and_says_why() {
    let folder = temporary();
    let cases: [(&[&str], &str); 6] = [
        (&["--scenario", "clock-step", "--max-denied", "1"], "--max-denied `1`: the mark is not a"),
        (&["--scenario", "clock-step", "--report", "no/r.html"], "there is no folder no"),
        (&["--attach", "http://127.0.0.1:1", "--policies", "p.yaml"], "cannot be used with"),
        (&["--scenario", "no-such-thing"], "there are minority-cut-off, "),
        (&["--attach", "http://127.0.0.1:1"], "give two for each region"),
        (&["--attach", "http://127.0.0.1:1,http://127.0.0.1:1"], "http://127.0.0.1:1 does not answer"),
    ];
    for (args, why) in cases {
        let output =
            Command::new(CHAOS).arg("cluster").args(args).current_dir(&folder).output().expect("it starts");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{args:?}: {text}");
        assert!(text.contains(why), "{args:?}: {text}");
    }
}

/// Each load needs more than the policy's own limit, or than one window.
const CUSTOMERS: &str = "
title: Plans and prepaid credit
length: 6s
topology: { regions: [a, b], rtt: 10ms }
policies:
  - { name: rate, domain: r, match: [ { key: k } ], customer_key: k, limit: { rate: 1/s }, plans: { pro: { rate: 90/s } }, mode: strict }
  - { name: credit, domain: c, match: [ { key: k } ], customer_key: k, limit: { quota: 0, per: never }, mode: strict }
  - { name: short, domain: s, match: [ { key: k } ], limit: { quota: 8, per: 2s }, mode: split }
customers:
  - { name: acme, plan: pro, limits: { credit: { quota: 30 } } }
load:
  - { policy: rate, bucket: { k: acme }, rate: 10 }
  - { policy: credit, bucket: { k: acme }, rate: 10 }
  - { policy: short, bucket: { k: acme }, rate: 10 }
expect:
  must: [strict-bound, split-bound]
";

#[test]
#[ignore = "long"]
fn customers_are_judged_by_their_plans_and_their_prepaid_credit() {
    let (output, text) = run_scenario(CUSTOMERS, temporary().path(), &[]);
    assert_eq!(output.status.code(), Some(0), "{text}");
    let counts = |policy: &str| -> Vec<u32> {
        let line = text.lines().find_map(|line| line.strip_prefix(&format!("  `{policy}` "))).expect(&text);
        let (_, line) = line.split_once(", and denied ").expect(&text);
        line.split(' ').filter_map(|word| word.parse().ok()).collect()
    };
    assert!(matches!(counts("rate")[..], [0..30, 60..200, ..]), "{text}");
    assert!(matches!(counts("credit")[..], [_, 30, ..]), "{text}");
    assert!(text.contains("`credit k=acme`: 30 of 30 tokens"), "all of the balance is spent: {text}");
    assert!(matches!(counts("short")[..], [_, 20..=32, ..]), "{text}");
}

/// Each side of the partition serves the whole quota.
const OVERSOLD: &str = "
title: Both sides
length: 12s
topology: { regions: [a, b, c], rtt: 10ms }
policies:
  - { name: plan, domain: d, match: [ { key: k } ], limit: { quota: 60, per: year }, mode: approximate, on_fault: serve }
load:
  - { policy: plan, bucket: { k: acme }, rate: 20, from: 2s }
timeline:
  - { at: 1s, cut: follower }
expect:
  not: { approximate-bound: the test is about the pass marks }
  max_oversold: 10%
";

#[test]
#[ignore = "long"]
fn the_exit_code_follows_a_scenario_s_pass_marks_unless_a_flag_replaces_them() {
    for (flags, code, verdict) in [
        (&[][..], 1, "✗ FAILED your pass marks: max-oversold."),
        (&["--max-oversold", "plan=200%"], 0, "✓ Passed your pass marks."),
    ] {
        let (output, text) = run_scenario(OVERSOLD, temporary().path(), flags);
        assert_eq!(output.status.code(), Some(code), "{text}");
        assert!(text.starts_with(&format!("cluster lost: Both sides: {verdict} `plan` served ")), "{text}");
    }
}

const BILLED: &str = "
title: One customer in two regions
length: 4s
topology: { regions: [a, b], rtt: 10ms }
policies:
  - { name: rate, domain: d, match: [ { key: k } ], limit: { rate: 900/s }, mode: split }
  - { name: month, domain: d, match: [ { key: k } ], limit: { quota: 100000, per: month }, usage: { keep: 40d }, mode: strict }
load:
  - { policy: rate, bucket: { k: acme }, rate: 10, cost: 3 }
expect:
  must: [usage-exact]
";

#[test]
#[ignore = "long"]
fn usage_is_compared_with_the_callers_count_and_a_lost_region_s_part_is_caught() {
    let (output, text) = run_scenario(BILLED, temporary().path(), &[]);
    assert!(output.status.success() && text.contains("in 1 row, as the callers counted"), "{text}");
    let (output, text) = run_scenario(BILLED, temporary().path(), &["--plant", "usage-of-one-region"]);
    assert!(output.status.code() == Some(1) && text.contains("BROKEN usage-exact"), "{text}");
}

#[test]
#[ignore = "long"]
fn a_soak_that_cannot_start_exits_with_2_and_says_why() {
    let folder = temporary();
    let cases: [(&[&str], &str); 7] = [
        (&["--regions", "a,b,b"], "each once"),
        (&["--pairs", "--fault", "flush"], "pairs are made of deploy, "),
        (&["--max-denied", "1"], "--max-denied `1`: the mark is not a"),
        (&["--policy", "login"], "there are plan-month, "),
        (&["--policies", "gone.yaml"], "gone.yaml"),
        (&["--report", "no/folder.html"], "cannot write no/folder.html"),
        (&["--quorate", "gone"], "The soak could not go on"),
    ];
    for (args, why) in cases {
        let output =
            Command::new(CHAOS).arg("soak").args(args).current_dir(&folder).output().expect("it starts");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.code() == Some(2) && text.contains(why), "{args:?}: {text}");
    }
}

#[test]
#[ignore = "long"]
fn a_run_that_admits_nothing_has_no_verdict() {
    let yaml = CUSTOMERS.replace("rate: 10 }", "rate: 10, cost: 1000 }").replace("6s", "1s");
    let (output, text) = run_scenario(&yaml, temporary().path(), &[]);
    assert!(output.status.code() == Some(2) && text.contains("this run proves nothing"), "{text}");
}

const SOLD: &str = "policies:
  - { name: month, domain: d, match: [ { key: k } ], customer_key: k, limit: { quota: 1000, per: month }, plans: { pro: { quota: 1500 } }, then: credit, usage: { keep: 40d }, mode: strict }
  - { name: credit, domain: d, match: [ { key: k } ], customer_key: k, limit: { quota: 0, per: never }, usage: { keep: 40d }, mode: strict }
  - { name: rate, domain: d, match: [ { key: k } ], limit: { rate: 9000/s }, mode: strict }
";

fn with_files() -> tempfile::TempDir {
    let folder = temporary();
    std::fs::write(folder.path().join("sold.yaml"), SOLD).expect("a file");
    std::fs::write(folder.path().join("customers.csv"), "name,plan,credit\nacme,pro,700\n").expect("a file");
    folder
}

#[test]
#[ignore = "long"]
fn plain_checks_use_up_a_quota_and_its_credit_without_an_alarm() {
    let yaml = "
title: Used up
length: 8s
topology: { regions: [a, b, c], rtt: 10ms }
policies: sold.yaml
customers: customers.csv
load:
  - { policy: month, bucket: { k: acme }, rate: { a: 20 }, cost: 25 }
  - { policy: rate, bucket: { k: free }, rate: { a: 20 }, cost: 25 }
expect:
  must: [strict-bound, conservation, usage-exact]
  recovery: 1s
";
    let (output, text) = run_scenario(yaml, with_files().path(), &[]);
    assert_eq!(output.status.code(), Some(0), "{text}");
    assert!(text.contains(" of 88 requests within its limit"), "the credit counts: {text}");
    assert!(text.contains("`month` has denied "), "{text}");
}

#[test]
#[ignore = "long"]
fn plain_checks_use_up_the_smaller_of_two_quotas_and_their_credit_without_an_alarm() {
    let folder = with_files();
    let week = SOLD.lines().nth(1).expect("a quota").replace("month", "week").replace("1500", "800");
    std::fs::write(folder.path().join("sold.yaml"), format!("{SOLD}{week}\n")).expect("a file");
    let yaml = "
title: Two quotas
length: 8s
topology: { regions: [a, b, c], rtt: 10ms }
policies: sold.yaml
customers: customers.csv
load:
  - { policy: month, bucket: { k: acme }, rate: { a: 20 }, cost: 25 }
  - { policy: week, bucket: { k: free }, rate: { a: 20 }, cost: 25 }
expect:
  must: [strict-bound, conservation, usage-exact]
  recovery: 1s
";
    let (output, text) = run_scenario(yaml, folder.path(), &[]);
    assert_eq!(output.status.code(), Some(0), "{text}");
    assert!(text.contains(" of 60 requests within its limit"), "800, and 700 of credit: {text}");
}

#[test]
#[ignore = "long"]
fn an_application_calls_a_user_s_files_in_any_scenario_and_a_bug_is_caught() {
    let folder = with_files();
    let file = |name: &str| folder.path().join(name).display().to_string();
    let own = ["--policies", &file("sold.yaml"), "--customers", &file("customers.csv")];
    let (output, text) = run_scenario(BILLED, folder.path(), &own);
    assert!(output.status.success() && text.contains("held   books-balance"), "{text}");
    let (output, text) =
        run_scenario(BILLED, folder.path(), &[&own[..], &["--plant", "top-up-repeated"]].concat());
    assert!(output.status.code() == Some(1) && text.contains("BROKEN books-balance"), "{text}");
}

/// One region without Redis.
struct Daemon {
    process: Child,
    /// For `--attach`.
    urls: String,
    admin: String,
}

impl Daemon {
    #[expect(clippy::disallowed_methods, reason = "this test has no runtime")]
    fn start(folder: &Path) -> Self {
        let listeners = [(); 4].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
        let [http, grpc, peer, admin] = listeners.map(|listener| listener.local_addr().expect("an address"));
        let region = format!(
            "region: a\nlisten: {{ http: {http}, grpc: {grpc}, peer: {peer}, admin: {admin} }}\n\
             store: {{ embedded: {{}} }}\ndata_dir: data\npolicies: sold.yaml\n\
             cluster: {{ name: test, regions: {{ a: 'http://{peer}' }} }}\n"
        );
        std::fs::write(folder.join("region.yaml"), region).expect("a file");
        let mut command = Command::new(CHAOS);
        let process = command.args(["serve", "--config", "region.yaml"]).current_dir(folder).spawn();
        let urls = format!("http://{http},http://{admin}");
        let daemon = Self { process: process.expect("it starts"), urls, admin: format!("http://{admin}") };
        let is_ready = |_| {
            std::thread::sleep(std::time::Duration::from_millis(100));
            TcpStream::connect(admin).is_ok()
                && daemon.curl("PUT", "customers/acme", r#"{"plan": "pro"}"#).is_some()
        };
        assert!((0..600).any(is_ready), "the daemon does not get ready");
        daemon
    }

    fn curl(&self, method: &str, path: &str, body: &str) -> Option<String> {
        let url = format!("{}/v1/{path}", self.admin);
        let args = ["-sf", "-X", method, "-H", "content-type: application/json", "-d", body, &url];
        let output = Command::new("curl").args(args).output().expect("curl starts");
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// What an attached run prints, which must pass.
    fn attach(&self, folder: &Path, args: &str, typed: &str) -> String {
        let mut command = Command::new(CHAOS);
        command.args(["cluster", "--attach", &self.urls]).args(args.split(' ')).current_dir(folder);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("it starts");
        child.stdin.take().expect("a pipe").write_all(typed.as_bytes()).expect("it reads");
        let output = child.wait_with_output().expect("it ends");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{text}");
        text
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "long"]
fn an_attached_run_reads_a_customer_s_limits_and_removes_its_own_customers() {
    let folder = with_files();
    let daemon = Daemon::start(folder.path());
    daemon.curl("POST", "buckets/credit/add?k=acme", r#"{"amount": 500, "id": "paid"}"#).expect("a top-up");
    let text = daemon.attach(folder.path(), "--bucket month:k=acme --cost 100 --rate 10 --duration 5s", "");
    assert!(text.contains(" of 20 requests within its limit"), "a plan of 1,500, and 500 of credit: {text}");

    let soon = jiff::Timestamp::now() + std::time::Duration::from_secs(3_000);
    let promotion = format!(r#"{{"amount": 70, "id": "gift", "expires": "{soon}"}}"#);
    daemon.curl("POST", "buckets/credit/add?k=acme", &promotion).expect("a promotion");
    let args = ["cluster", "--attach", &daemon.urls, "--bucket", "month:k=acme", "--duration", "1h"];
    let refusal = Command::new(CHAOS).args(args).current_dir(&folder).output().expect("it starts").stderr;
    let refusal = String::from_utf8_lossy(&refusal);
    assert!(refusal.contains("70 of its `credit` expires at"), "{refusal}");

    let text = daemon.attach(folder.path(), "--application --duration 4s", "pull the plug\nhealed\n");
    assert!(
        text.contains("the fault has ended: pull the plug") && text.contains("held   bills-right"),
        "{text}"
    );
    assert!(!text.contains("strict-bound"), "no plain checks were sent: {text}");
    let customers = || daemon.curl("GET", "customers", "").expect("a list");
    assert!(customers().contains("acme") && !customers().contains("chaos-"), "{}", customers());

    let mut command = Command::new(CHAOS);
    command.args(["cluster", "--attach", &daemon.urls, "--application"]).current_dir(&folder);
    let mut child = command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it starts");
    let mut lines = BufReader::new(child.stderr.as_mut().expect("a pipe")).lines().map_while(Result::ok);
    let shows_calls = lines.any(|line| line.contains(" s  a +") && !line.contains("+0-0"));
    kill_process(Pid::from_child(&child), Signal::INT).expect("it runs");
    assert_eq!((shows_calls, child.wait().expect("it ends").code()), (true, Some(2)));
    assert!(!customers().contains("chaos-"), "{}", customers());
}
