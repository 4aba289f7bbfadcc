//! `quorate customers import`.

use super::fixture::*;
use crate::support::daemon::{binary, quorate};
use serde_json::Value;
use std::fmt::Write as _;

#[tokio::test]
async fn a_bad_row_changes_nothing_and_a_good_file_is_safe_to_repeat() {
    let ((_redis, daemon), folder) = (alone().await, tempfile::tempdir().unwrap());
    let (file, url) = (folder.path().join("customers.csv"), daemon.admin().url());
    let run = async |args: &[&str]| {
        let output = quorate(&[&["customers"], args, &["--admin", &url]].concat()).await;
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let import = async |text: &str| {
        std::fs::write(&file, text).unwrap();
        run(&["import", file.to_str().unwrap()]).await
    };
    let mut good = String::from("\u{feff}Name;Plan;strict;rate\r\n");
    (0..4_500).for_each(|n| write!(good, "c{n};pro;1.500.000;\"2/s, burst 9\"\r\n").unwrap());

    let (code, said) = import(&format!("{good}late;prro;;\r\nlast;;many;\r\n")).await;
    assert_eq!(code, Some(1), "{said}");
    for part in ["customers.csv:4502: `plan`", "`pro`", ":4503: `limits.strict`", "nothing was changed"] {
        assert!(said.contains(part), "{part} in {said}");
    }
    assert_eq!(run(&["list", "--json"]).await, (Some(0), String::new()));

    assert_eq!(import(&good).await, (Some(0), "4500 added, 0 changed, 0 unchanged\n".into()));
    assert_eq!(check(&daemon.api(), ("strict", "c4499"), 0).await.limit()["limit"], 1_500_000);
    assert_eq!(import("name,suspended\nc7,yes\n").await.1, "0 added, 1 changed, 0 unchanged\n");
    let shown: Value = serde_json::from_str(&run(&["show", "c7", "--json"]).await.1).unwrap();
    assert!(shown["plan"] == "pro" && shown["suspended"] == true, "{shown}");
    let listed = run(&["list", "--json"]).await.1;
    assert_eq!(import(&listed).await.1, "0 added, 0 changed, 4500 unchanged\n");

    let own = r#"{"name": "c7", "limits": {"split": {"quota": 1e6}, "loose": 1500.0}}"#;
    assert_eq!(import(own).await.1, "0 added, 1 changed, 0 unchanged\n");
    for (policy, limit) in [("split", 1_000_000), ("loose", 1_500), ("strict", 1_500_000)] {
        assert_eq!(check(&daemon.api(), (policy, "c7"), 0).await.limit()["limit"], limit);
    }
    let saved = listed.lines().find(|line| line.contains(r#""c7""#)).unwrap();
    assert_eq!(import(saved).await.1, "0 added, 1 changed, 0 unchanged\n");
    assert_eq!(daemon.admin().get("/v1/customers/c7").await.unwrap().json()["limits"], shown["limits"]);

    std::fs::File::create(&file).unwrap().set_len(1_100_000_000).unwrap();
    assert!(run(&["import", file.to_str().unwrap()]).await.1.contains("split it"));
}

#[tokio::test]
async fn a_huge_row_is_refused_in_little_memory() {
    let ((_redis, daemon), folder) = (alone().await, tempfile::tempdir().unwrap());
    let file = folder.path().join("customers.csv");
    let commas = ",".repeat(20 << 20);
    for (text, refusal) in [
        (format!("name{commas}"), ":1: this row has over 32768 cells"),
        (format!("name\nacme\n{}", &commas[..40_000]), ":3: this row has over 32768 cells"),
        (format!("name\n{}", format!("\"\n\"{}", &commas[..20_000]).repeat(2)), "over 32768 cells"),
        (format!("{{\"name\": [{}0]}}", "0,".repeat(2 << 20)), ":1: this line has over 4 MiB"),
    ] {
        std::fs::write(&file, text).unwrap();
        let mut shell = tokio::process::Command::new("sh");
        shell.args(["-c", r#"ulimit -v 1000000 && exec "$0" customers import "$1" --admin "$2""#]);
        let output = shell.arg(binary()).arg(&file).arg(daemon.admin().url()).output().await.unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && said.contains(refusal), "{}: {said}", output.status);
    }
}
