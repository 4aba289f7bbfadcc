//! The guide *Limit a public API*: its files, and one table of requests and answers for all five proxies.
//!
//! The test plays a load balancer before each proxy, since it could not connect from these addresses.

use crate::support::client::Api;
use crate::support::daemon::{Daemon, QUORATE, Settings};
use crate::support::envoy::Envoy;
use crate::support::proxies::{Proxy, replaced};
use crate::support::tools::file;
use crate::support::{HANG, eventually, hold};
use std::collections::BTreeMap;
use std::process::Command;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

/// How often a request is sent, its line, the caller's address and its `X-API-Key` lines. Then the last
/// answer: its status, and the tightest limit with what is left of it.
const TABLE: &str = "
    # Anonymous callers share a bucket for each /24.
    1  | GET /v1/users/7               | 192.0.2.1           |      | 200 anonymous 59
    59 | GET /v1/users/7               | 192.0.2.200         |      | 200 anonymous 0
    1  | GET /v1/users/7               | 192.0.2.3           |      | 429 anonymous 0
    1  | GET /v1/users/7               | ::ffff:192.0.2.4    |      | 429 anonymous 0
    1  | GET /v1/users/7               | 203.0.113.1         |      | 200 anonymous 59
    # And for each /56.
    1  | GET /v1/users/7               | 2001:db8:0:100::1   |      | 200 anonymous 59
    1  | GET /v1/users/7               | 2001:DB8:0:1FF:0::2 |      | 200 anonymous 58
    1  | GET /v1/users/7               | 2001:db8:0:200::1   |      | 200 anonymous 59
    # The campus has more, for each address or /64.
    61 | GET /v1/users/7               | 198.51.100.1        |      | 200 campus 539
    1  | GET /v1/users/7               | 198.51.100.2        |      | 200 campus 599
    1  | GET /v1/users/7               | 2001:db8:ca01::1    |      | 200 campus 599
    1  | GET /v1/users/7               | 2001:db8:ca01::2    |      | 200 campus 598
    # A key has its own limit, wherever it comes from.
    1  | GET /v1/users/7               | 192.0.2.1           | a    | 200 keys 4999
    1  | GET /v1/users/7               | 198.51.100.1        | a    | 200 keys 4998
    # Preflights are free.
    1  | OPTIONS /v1/users/7           | 192.0.2.1           |      | 200
    1  | OPTIONS /v1/search            | 198.51.100.1        | a    | 200
    # A search costs five, however it is spelt.
    1  | GET /v1/search                | 192.0.2.1           | b    | 200 keys 4995
    1  | GET /v1/search?q=a/../b&n=1   | 192.0.2.1           | b    | 200 keys 4990
    1  | GET /v1/%73earch              | 192.0.2.1           | b    | 200 keys 4985
    1  | GET //v1//search              | 192.0.2.1           | b    | 200 keys 4980
    1  | GET /v1/users/../search       | 192.0.2.1           | b    | 200 keys 4975
    1  | GET /v1/search;a=1            | 192.0.2.1           | b    | 200 keys 4970
    1  | GET /v1/searches              | 192.0.2.1           | b    | 200 keys 4969
    1  | GET /v1/users?next=/v1/search | 192.0.2.1           | b    | 200 keys 4968
    # Ten exports a day, of any users.
    1  | POST /v1/users/7/export       | 192.0.2.1           | c    | 200 exports 9
    9  | PUT /v1/users/8/export?as=csv | 192.0.2.1           | c    | 200 exports 0
    1  | POST /v1/users/9/export       | 192.0.2.1           | c    | 429 exports 0
    1  | POST /v1/users/9/%65xport     | 192.0.2.1           | c    | 429 exports 0
    1  | POST /v1//users/9/./export    | 192.0.2.1           | c    | 429 exports 0
    1  | POST /v1/users/9%2Fexport     | 192.0.2.1           | c    | 429 exports 0
    1  | POST /v1/users/a%2Fb/export   | 192.0.2.1           | c    | 429 exports 0
    1  | GET /v1/users/9/export        | 192.0.2.1           | c    | 200 keys 4989
    1  | POST /v1/users/9/export/logs  | 192.0.2.1           | c    | 200 keys 4988
    1  | POST /v1/users/9/export       | 192.0.2.1           | d    | 200 exports 9
    # An empty key is none. Two keys are refused, and charge neither.
    1  | GET /v1/users/7               | 192.0.2.1           | ''   | 429 anonymous 0
    1  | GET /v1/users/7               | 203.0.113.1         | ''   | 200 anonymous 58
    1  | GET /v1/users/7               | 192.0.2.1           | e f  | 400
    1  | GET /v1/users/7               | 192.0.2.1           | '' e | 400
    1  | GET /v1/users/7               | 192.0.2.1           | e e  | 200 keys 4999
    1  | GET /v1/users/7               | 192.0.2.1           | f    | 200 keys 4999
";
/// The limits of the guide's policies, and their windows in seconds.
const LIMITS: [(&str, u32, u32); 4] =
    [("anonymous", 60, 3_600), ("campus", 600, 3_600), ("keys", 5_000, 3_600), ("exports", 10, 86_400)];

/// A status and the rate limit headers, with `T` for each number of seconds that depends on the time.
type Told = (u16, BTreeMap<String, String>);

/// A daemon with the guide's files, behind two proxies, that sends all families of headers.
async fn daemon() -> Daemon {
    let region = file("config/public-api/region.yaml");
    let section = &region[region.find("forward_auth:").expect("the last section")..];
    let more = replaced(section, "trusted_proxies: 1", "trusted_proxies: 2")
        + "limit_headers: { http: all, grpc: all }\n";
    let policies = file("config/public-api/policies.yaml");
    Daemon::start(Settings { redis: None, more, ..Settings::alone("", &policies) }).await
}

/// Sends a request byte for byte, which an HTTP library would not.
async fn send(proxy: &Api, line: &str, address: &str, keys: &str) -> Told {
    let keys = keys.split_whitespace().map(|key| format!("x-api-key: {}\r\n", key.trim_matches('\'')));
    // The first address is the caller's own claim, and must not count.
    let head = format!(
        "{line} HTTP/1.1\r\nhost: 127.0.0.1\r\nx-forwarded-for: 198.51.100.9, {address}\r\n{}content-length: 0\r\n\r\n",
        keys.collect::<String>()
    );
    let mut stream = TcpStream::connect(proxy.url().trim_start_matches("http://")).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut lines = BufReader::new(stream).lines();
    let mut next = async || tokio::time::timeout(HANG, lines.next_line()).await.unwrap().unwrap().unwrap();
    let (status, mut headers) = (next().await[9..12].parse().unwrap(), BTreeMap::new());
    while let Some((name, value)) = next().await.to_lowercase().split_once(": ") {
        if name.trim_start_matches("x-").starts_with("ratelimit") || name == "retry-after" {
            assert_eq!(headers.insert(name.to_owned(), timeless(name, value)), None, "{name} is sent twice");
        }
    }
    (status, headers)
}

fn timeless(name: &str, value: &str) -> String {
    let is_time = |seconds: &str| seconds.parse().is_ok_and(|seconds: u32| (1..=86_401).contains(&seconds));
    match (name, value.rsplit_once(";w=")) {
        ("ratelimit", Some((rest, seconds))) if is_time(seconds) => {
            format!("{};w=T", rest.replace(&format!(";t={seconds};"), ";t=T;"))
        }
        _ if (name.ends_with("-reset") || name == "retry-after") && is_time(value) => "T".into(),
        _ => value.into(),
    }
}

fn expected(answer: &str) -> Told {
    let words = Vec::from_iter(answer.split(' '));
    let (status, mut headers) = (words[0].parse().unwrap(), BTreeMap::new());
    if let [_, policy, left] = words[..] {
        let (_, limit, window) = LIMITS.into_iter().find(|(name, ..)| *name == policy).unwrap();
        headers.insert("ratelimit-policy".into(), format!("\"{policy}\";q={limit};w={window}"));
        headers.insert("ratelimit".into(), format!("\"{policy}\";r={left};t=T;a={left};w=T"));
        for family in ["x-ratelimit", "ratelimit"] {
            let values = [("limit", limit.to_string()), ("remaining", left.into()), ("reset", "T".into())];
            headers.extend(values.map(|(name, value)| (format!("{family}-{name}"), value)));
        }
        headers.extend((status == 429).then(|| ("retry-after".into(), "T".into())));
    }
    (status, headers)
}

/// Sends the table through the proxy that `start` puts before a daemon. `relays` says whether it can add
/// headers to the service's answers.
async fn answers_as_the_table<P>(relays: bool, start: impl AsyncFn(&Daemon) -> (Api, P)) {
    let hour = || jiff::Timestamp::now().as_second() / 3_600;
    loop {
        let (began, daemon) = (hour(), daemon().await);
        let ((proxy, _running), mut wrong) = (start(&daemon).await, Vec::new());
        for row in TABLE.lines().filter(|line| line.contains('|')) {
            let [times, line, address, keys, answer] = Vec::from_iter(row.split('|').map(str::trim))[..]
            else {
                panic!("{row}")
            };
            let mut right = expected(answer);
            right.1.retain(|_, _| relays || right.0 != 200);
            for _ in 1..times.parse().unwrap() {
                send(&proxy, line, address, keys).await;
            }
            let told = send(&proxy, line, address, keys).await;
            wrong.extend((told != right).then(|| format!("{row}\n        got {told:?}")));
        }
        // Otherwise the windows have begun anew in between.
        if hour() == began {
            return assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn envoy_answers_as_the_table() {
    answers_as_the_table(true, async |daemon| {
        let own = "use_remote_address: true";
        let behind =
            |config: String| replaced(&config, own, &format!("{own}\n{:16}xff_num_trusted_hops: 1", ""));
        let envoy = Envoy::start_with(daemon.grpc_address(), behind).await;
        (envoy.api(), envoy)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nginx_answers_as_the_table() {
    answers_as_the_table(true, async |daemon| {
        let nginx = Proxy::nginx(daemon.http_address()).await;
        (nginx.api(), nginx)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caddy_answers_as_the_table() {
    answers_as_the_table(true, async |daemon| {
        let behind = |config: String| replaced(&config, "# trusted_proxies", "trusted_proxies");
        let caddy = Proxy::caddy(daemon.http_address(), behind).await;
        (caddy.api(), caddy)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traefik_answers_as_the_table() {
    answers_as_the_table(false, async |daemon| {
        let flags = ["--entryPoints.web.forwardedHeaders.trustedIPs=127.0.0.1"];
        let behind =
            |config: String| replaced(&config, "trustForwardHeader: false", "trustForwardHeader: true");
        let traefik = Proxy::traefik(daemon.http_address(), &flags, behind).await;
        (traefik.api(), traefik)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn haproxy_answers_as_the_table() {
    answers_as_the_table(true, async |daemon| {
        let haproxy = Proxy::haproxy(daemon.http_address()).await;
        (haproxy.api(), haproxy)
    })
    .await;
}

#[test]
fn the_guide_quotes_its_files() {
    let files = ["policies", "tests", "region"].map(|name| file(&format!("config/public-api/{name}.yaml")));
    let guide = file("docs/public-api.md");
    let quotes = Vec::from_iter(guide.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next()));
    assert_eq!(quotes.len(), files.len());
    for (quote, file) in quotes.iter().zip(&files) {
        assert!(file.contains(quote), "{quote}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guide_s_commands_lead_from_tests_through_a_shadow_to_a_dry_run() {
    let (daemon, folder) = (daemon().await, tempfile::tempdir().unwrap());
    for name in ["policies.yaml", "tests.yaml", "region.yaml"] {
        std::fs::write(folder.path().join(name), file(&format!("config/public-api/{name}"))).unwrap();
    }
    let run = |line: &str| {
        let mut bash = Command::new("bash");
        bash.args(["-ec", &format!("quorate() {{ \"$0\" \"$@\"; }}\n{line}"), QUORATE]);
        bash.env("QUORATE_ADDR", daemon.api().url()).env("QUORATE_ADMIN", daemon.admin().url());
        let output = bash.current_dir(folder.path()).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        assert!(output.stderr.is_empty(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let guide = file("docs/public-api.md");
    let commands = Vec::from_iter(guide.lines().filter_map(|line| line.strip_prefix("$ ")));
    let (dry_run, before) = commands.split_last().unwrap();
    let printed: String = before.iter().map(|line| run(line)).collect();
    assert!(printed.contains("`campus` replaces it"), "{printed}");
    run("quorate test tests.yaml");
    for (key, cost) in [("scraper", 10), ("polite", 1)] {
        for _ in 0..cost {
            assert_eq!(daemon.api().check("api", &[("api_key", key)], cost).await.status, 200);
        }
    }
    let shown = guide.split_once(&format!("{dry_run}\n")).unwrap().1.split('…').next().unwrap();
    eventually("the dry run prints what the guide shows", HANG, || async {
        let printed = run(dry_run);
        hold(printed.starts_with(shown), || printed.clone())
    })
    .await;
}
