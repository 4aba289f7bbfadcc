//! The quickstart and the guide that follows it, on five hosts that are network namespaces.

use crate::support::daemon::binary;
use crate::support::tools::{file, root};
use std::process::Command;

const REGIONS: [(&str, &str); 3] = [("us", "us-east"), ("eu", "eu-west"), ("ap", "ap-south")];
const SERVE: &str = "quorate serve --config region.yaml";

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

/// Runs each line on the host in its prompt. It must succeed, unless its comment says that it is denied.
fn commands(block: &str) -> String {
    let line = |line: &str| {
        let (host, command) = line.split_once('$').expect("a prompt");
        let (quoted, status) = (command.trim().replace('\'', r"'\''"), u8::from(line.contains("# denied")));
        match quoted.strip_suffix(" &") {
            _ if host.is_empty() => format!("{command}\n"),
            Some(server) => format!("start {host} '{server}'\n"),
            None => format!("run {host} {status} '{quoted}'\n"),
        }
    };
    block.lines().map(line).collect()
}

fn quickstart(page: &str) -> String {
    let ([region_file, policies], console) =
        (blocks(page, "yaml")[..].try_into().expect("two files"), blocks(page, "console"));
    let mut script = commands(console[0]);
    for (host, region) in REGIONS {
        script += &write(&format!("{host}/region.yaml"), &str::replacen(region_file, "us-east", region, 1));
        script += &write(&format!("{host}/policies.yaml"), policies);
        script +=
            &format!("cp -r keys/{region} {host}/tls\nstart {host} redis-server\nstart {host} '{SERVE}'\n");
    }
    assert!(console[1].contains(SERVE));
    script + &commands(console[2])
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
    let others =
        former_region_file.lines().filter(|line| !line.contains("store:") && !line.contains("redis:"));
    let region_file = others.map(|line| format!("{line}\n")).collect::<String>() + blocks(page, "yaml")[0];
    [
        &script,
        &commands(redis),
        &write("us/region.yaml", &region_file),
        &format!("interrupt us\nstart us '{SERVE}'\n"),
        &commands(give_back),
        "cp us/*.yaml us2\ncp us/*.yaml us3\n",
        &commands(replicas),
        &commands(certificate),
        "cp -r keys/us-east-standby us3/tls\n",
        &commands(standby),
        "switch_off us\n",
        &commands(loss),
    ]
    .concat()
}

#[test]
fn the_guides_lead_to_a_region_that_survives_its_members_machine() {
    let (first, second) = (file("docs/quickstart.md"), file("docs/production.md"));
    let folder = tempfile::tempdir().expect("a folder");
    std::os::unix::fs::symlink(root().join("deploy"), folder.path().join("deploy")).expect("a link");
    std::os::unix::fs::symlink(binary(), folder.path().join("quorate")).expect("a link");
    let hosts = ". \"$0\"\nPATH=$PWD:$PATH\nfor host in us eu ap us2 us3; do add_host $host; done\n";
    let script = [hosts, &quickstart(&first), &guide(&second, blocks(&first, "yaml")[0])].concat();
    // All processes end with the first of their namespace.
    let mut bash = Command::new("unshare");
    bash.args(["--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child", "bash", "-c", &script]);
    let output =
        bash.arg(root().join("tests/it/production/hosts.sh")).current_dir(&folder).output().expect("unshare");
    let told = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{told}");
    assert!(told.contains("up to 10 of each bucket's 100 may pass twice"), "{told}");
}
