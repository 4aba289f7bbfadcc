//! The quickstart and the guide that follows it, on five hosts that are network namespaces.

use crate::support::daemon::binary;
use crate::support::tools::{file, root, tool};
use std::path::PathBuf;
use std::process::Command;

const SERVE: &str = "quorate serve --config region.yaml";
const LINT_CALLERS: &str = "diff us/caller.go <(gofmt us/caller.go)
go vet us/caller.go
javac -Xlint:all -Werror -d classes us/Caller.java
ruff check --no-cache --quiet --line-length 120 --select ANN,B,E,F,UP us/caller.py
echo linted
";

/// The contents of a page's fenced blocks in one language.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    page.split("```")
        .skip(1)
        .step_by(2)
        .filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'))
        .collect()
}

fn write(path: &str, text: &str) -> String {
    format!("cat >{path} <<'END'\n{text}END\n")
}

/// Runs each command on the host in its prompt, or else on the first. It must succeed, unless its comment
/// says that it is denied.
fn commands(block: &str) -> String {
    let line = |line: &str| {
        let (host, command) = line.split_once("$ ")?;
        let host = if host.is_empty() { "us" } else { host };
        let (quoted, status) = (command.trim().replace('\'', r"'\''"), u8::from(line.contains("# denied")));
        Some(match quoted.strip_suffix(" &") {
            Some(server) => format!("start {host} '{server}'\n"),
            None => format!("run {host} {status} '{quoted}'\n"),
        })
    };
    block.lines().filter_map(line).collect()
}

/// The quickstart's steps, each with what its text says to do.
struct Quickstart {
    /// One region with two customers.
    start: String,
    callers: String,
    invoice: String,
    growth: String,
    /// That of the first region, after the growth.
    region_file: String,
}

impl Quickstart {
    fn of(page: &str, has_witness: bool) -> Self {
        let [alone, policies, more] = blocks(page, "yaml")[..] else { panic!("the page has other files") };
        let [start, customers, callers, invoice, certificates, add] = blocks(page, "console")[..] else {
            panic!("the page has other steps");
        };
        // The default is too short for a machine that also runs other tests.
        let alone = &alone.replace("6379\" }", "6379\", timeout: 500ms }");
        let files = write("us/region.yaml", alone) + &write("us/policies.yaml", policies);
        let start = [&files, "start us redis-server\n", &commands(start), &commands(customers)].concat();
        let programs = [("python", "caller.py"), ("go", "caller.go"), ("java", "Caller.java")];
        let programs =
            programs.map(|(language, name)| write(&format!("us/{name}"), blocks(page, language)[0]));
        let callers = [&programs.concat(), LINT_CALLERS, &commands(callers)].concat();

        let witnesses = if has_witness { "cluster:\n  witnesses: [ap-south]" } else { "cluster:" };
        let region_file = alone.clone() + &more.replace("cluster:", witnesses);
        // The new hosts start first. Together they are a majority, and must not found a cluster of their own.
        let mut growth = commands(certificates);
        for (host, region) in [("eu", "eu-west"), ("ap", "ap-south"), ("us", "main")] {
            let own = region_file.replace("region: main", &format!("region: {region}"));
            let own = if has_witness && host == "ap" { without_store(&own) } else { own };
            growth += &write(&format!("{host}/region.yaml"), &own);
            growth += &write(&format!("{host}/policies.yaml"), policies);
            let before = if host == "us" {
                "sleep 8; interrupt us".into()
            } else {
                format!("start {host} redis-server")
            };
            growth += &format!("cp -r us/keys/{region} {host}/tls\n{before}\nstart {host} '{SERVE}'\n");
        }
        let as_witness = add.replace("ap.example:8082", "ap.example:8082 --witness").replace("ap$", "us$");
        growth += &commands(if has_witness { &as_witness } else { add });
        Self { start, callers, invoice: commands(invoice), growth, region_file }
    }
}

fn without_store(region_file: &str) -> String {
    region_file.lines().filter(|line| !line.starts_with("store:")).map(|line| format!("{line}\n")).collect()
}

/// The guide's commands, and between them what its text says to do.
fn guide(page: &str, former_region_file: &str) -> String {
    let [redis, give_back, replicas, certificate, standby, loss] = blocks(page, "console")[..] else {
        panic!("the guide has other steps");
    };
    let mut script = String::new();
    for text in blocks(page, "conf") {
        let name = text.lines().next().and_then(|line| line.strip_prefix("# ")).expect("a name");
        script.extend(["us", "us2", "us3"].map(|host| write(&format!("{host}/{name}"), text)));
    }
    let region_file = without_store(former_region_file) + blocks(page, "yaml")[0];
    [
        &script,
        &commands(redis),
        &write("us/region.yaml", &region_file),
        &format!("interrupt us\nstart us '{SERVE}'\n"),
        &commands(give_back),
        "cp us/*.yaml us2\ncp us/*.yaml us3\n",
        &commands(replicas),
        &commands(certificate),
        "cp -r us/keys/main-standby us3/tls\n",
        &commands(standby),
        "switch_off us\n",
        &commands(loss),
    ]
    .concat()
}

/// Runs the `steps` on new hosts, and returns what they print.
fn follow(steps: &[&str]) -> String {
    let folder = tempfile::tempdir().expect("a folder");
    std::os::unix::fs::symlink(binary(), folder.path().join("quorate")).expect("a link");
    let hosts = ". \"$0\"\nPATH=$PWD:$PATH:$2\nfor host in us eu ap us2 us3; do add_host $host; done\nln -s \"$1\" us\n";
    let script = hosts.to_owned() + &steps.concat();
    let join = |paths: &[PathBuf]| std::env::join_paths(paths).expect("paths");
    // All processes end with the first of their namespace.
    let mut bash = Command::new("unshare");
    bash.args(["--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child", "bash", "-c", &script]);
    bash.args([root().join("tests/it/production/hosts.sh"), root().join("deploy")]);
    bash.arg(join(&[root().join("target/tools/go/bin"), tool("ruff/bin")]));
    let client = [root().join("clients/python/src"), tool("httpx"), tool("aiohttp"), tool("httptools")];
    bash.env("PYTHONPATH", join(&client)).env("PYTHONDONTWRITEBYTECODE", "1");
    let output = bash.current_dir(&folder).output().expect("unshare");
    let told = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{told}");
    told
}

/// Asserts that the regions have each other's final URLs, and that the usage from before is still there.
fn assert_has_grown(told: &str) {
    assert!(told.contains("https://us.example:8082\n") && !told.contains("127.0.0.1:8082"), "{told}");
    assert!(told.contains("\nacme,905000,1000000,false\n"), "{told}");
}

const AFTER_GROWTH: &str =
    "run eu 0 'quorate region list'\nrun eu 1 'quorate check --domain api customer=initech'\n";

#[test]
#[ignore = "long"]
fn the_quickstart_leads_to_callers_in_three_languages_and_their_invoice() {
    let page = file("docs/quickstart.md");
    assert!(page.split_whitespace().count() <= 2_000);
    let steps = Quickstart::of(&page, false);
    let told = follow(&[&steps.start, &steps.callers, &steps.invoice]);
    let is_retry = |line: &str| {
        let seconds = line.strip_prefix("retry in ").and_then(|rest| rest.strip_suffix(" s"));
        seconds.is_some_and(|seconds| seconds.parse::<f64>().is_ok())
    };
    let decisions = told
        .lines()
        .skip_while(|line| *line != "linted")
        .filter(|line| *line == "allowed" || is_retry(line))
        .map(is_retry);
    assert_eq!(decisions.collect::<Vec<_>>(), [false, false, false, true, true, true], "{told}");
    let (_, invoice) = blocks(&page, "console")[3].split_once('\n').expect("a command and its output");
    assert!(told.contains(invoice), "{told}");
}

#[test]
#[ignore = "long"]
fn one_region_grows_to_two_and_a_witness() {
    let steps = Quickstart::of(&file("docs/quickstart.md"), true);
    let told = follow(&[&steps.start, &steps.growth, AFTER_GROWTH, &steps.invoice]);
    assert_has_grown(&told);
    assert!(told.contains("ap-south is in: a witness"), "{told}");
}

#[test]
#[ignore = "long"]
fn one_region_grows_to_three_and_then_survives_its_members_machine() {
    let steps = Quickstart::of(&file("docs/quickstart.md"), false);
    let production = guide(&file("docs/production.md"), &steps.region_file);
    let told = follow(&[&steps.start, &steps.growth, AFTER_GROWTH, &steps.invoice, &production]);
    assert_has_grown(&told);
    // The region and the guide's command both give back, and either may be first.
    assert!(told.contains("monthly (approximate): 970 left"), "the reserve is back: {told}");
}
