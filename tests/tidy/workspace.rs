//! The borders between the packages, as Cargo resolves them.

use super::{assert_none, imports};
use quorate_testing::repository::{file, files, root, run};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

/// Cargo's standard output.
fn cargo(arguments: &str) -> String {
    let output = Command::new(env!("CARGO")).args(arguments.split_whitespace()).current_dir(root()).output();
    let output = output.expect("cargo");
    assert!(output.status.success(), "cargo {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

pub fn packages() -> Vec<Value> {
    let metadata: Value =
        serde_json::from_str(&cargo("metadata --no-deps --format-version 1")).expect("JSON");
    metadata["packages"].as_array().expect("a list").clone()
}

fn target<'a>(package: &'a Value, kind: &str) -> &'a Value {
    let targets = package["targets"].as_array().expect("a list");
    targets.iter().find(|target| target["kind"][0] == kind).expect("a target of that kind")
}

pub fn path(value: &Value) -> PathBuf {
    value.as_str().expect("a path").into()
}

/// The names of the packages that `package` is built from, itself included.
fn built_from(package: &str) -> Vec<String> {
    let tree = cargo(&format!("tree --frozen --edges no-dev --prefix none -p {package}"));
    tree.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
}

/// The name and the imports of each of our libraries in the daemon.
pub static GRAPHS: LazyLock<Vec<(String, imports::Graph)>> = LazyLock::new(|| {
    let daemon = built_from("quorate");
    assert!(daemon.iter().any(|name| name == "quorate-raft"), "{daemon:?}");
    let graph = |package: &Value| {
        let name = daemon.iter().find(|name| package["name"] == **name)?;
        let library = path(&target(package, "lib")["src_path"]);
        Some((name.clone(), imports::graph(library.parent().expect("a folder"))))
    };
    packages().iter().filter_map(graph).collect()
});

#[test]
fn each_library_has_its_own_source_and_begins_with_its_job() {
    let mut wrong = Vec::new();
    for package in packages() {
        let src = path(&package["manifest_path"]).with_file_name("src");
        assert_eq!(path(&target(&package, "lib")["src_path"]), src.join("lib.rs"));
        let src = src.strip_prefix(root()).expect("in the repository").to_str().expect("text");
        assert!(file(&format!("{src}/lib.rs")).starts_with("//! "), "{src}/lib.rs does not say its job");
        let borrows = |source: &String| ["#[path", "include!("].iter().any(|way| file(source).contains(way));
        wrong.extend(files(&[src], &["rs"]).into_iter().filter(borrows));
    }
    assert_none("depend on the other package instead", &wrong);
}

#[test]
fn the_simulation_builds_no_server_and_no_command() {
    let mut packages = built_from("quorate-sim");
    assert!(packages.iter().any(|name| name == "quorate-limiter"), "{packages:?}");
    packages.retain(|name| {
        ["quorate", "quorate-admin", "quorate-server", "quorate-gateway"].contains(&name.as_str())
    });
    assert_none("quorate-sim depends on these", &packages);
}

/// The features that Cargo resolves for `quorate-bugs` in a build of these packages.
fn features_of_bugs(packages: &str, edges: &str) -> String {
    let crates = crates_with_features(packages, edges);
    let line = crates.iter().find(|line| line.starts_with("quorate-bugs ")).expect("the crate of bugs");
    line.split_once('|').expect("features").1.to_owned()
}

/// Compiles the source of `quorate-bugs` with these features, and tries to plant a bug.
fn can_plant(features: &str, debug_assertions: bool) -> bool {
    let folder = tempfile::tempdir().expect("a folder");
    let (source, program) = (folder.path().join("probe.rs"), folder.path().join("probe"));
    let main = r#"fn main() {
        let _ = (plant(Some(Bug::NoEpoch)), plant_everywhere(Bug::NoEpoch));
        print!("{}", planted(Bug::NoEpoch));
    }"#;
    std::fs::write(&source, file("crates/bugs/src/lib.rs") + main).expect("a file");
    run(Command::new(Path::new(env!("CARGO")).with_file_name("rustc"))
        .args(["--edition", "2024", &format!("-Cdebug-assertions={debug_assertions}"), "-o"])
        .args([&program, &source])
        .args(
            features.split(',').flat_map(|feature| ["--cfg".to_owned(), format!("feature=\"{feature}\"")]),
        ));
    run(&mut Command::new(program)).parse().expect("true or false")
}

#[test]
fn an_optimised_build_has_no_deliberate_bugs_unless_it_asks_for_them() {
    for packages in ["-p quorate", "-p quorate --all-features", "-p quorate-chaos", "--workspace"] {
        // With `--all-targets` and `cargo test`, the dev-dependencies add their features.
        for edges in ["no-dev", "normal,build,dev"] {
            assert_eq!(features_of_bugs(packages, edges), "", "{packages}, with the edges {edges}");
        }
    }
    assert!(!can_plant("", false));
    assert!(can_plant(&features_of_bugs("-p quorate-chaos --features planting", "no-dev"), false));
}

/// Each crate that a build compiles, with its features.
fn crates_with_features(packages: &str, edges: &str) -> BTreeSet<String> {
    let format = "--prefix none --format {p}|{f}";
    let tree = cargo(&format!("tree --frozen {packages} --edges {edges} {format}"));
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

/// Cargo would compile a crate with other features again, and every crate above it.
#[test]
fn the_tests_and_the_chaos_tool_share_the_daemon_s_crates() {
    let all = crates_with_features("--workspace", "normal,build,dev");
    for package in ["-p quorate", "-p quorate-chaos"] {
        let own = crates_with_features(package, "no-dev");
        assert!(own.len() > 100, "{own:?}");
        let rule = "the tests turn on more features of these: add them to the dependencies in Cargo.toml";
        assert_none(rule, &own.difference(&all).cloned().collect::<Vec<_>>());
    }
}

/// A debug build has the hooks.
#[test]
fn the_daemon_has_no_code_that_plants_a_bug() {
    assert!(can_plant("", true));
    let (mut wrong, mut has_hooks) = (Vec::new(), false);
    for (name, graph) in GRAPHS.iter() {
        for (module, used) in graph {
            has_hooks |= used.contains("quorate_bugs::planted");
            let plants =
                |path: &&String| path.starts_with("quorate_bugs::plant") && !path.ends_with("planted");
            wrong.extend(used.iter().filter(plants).map(|path| format!("{name}: {module} uses {path}")));
        }
    }
    assert!(has_hooks && !file("src/main.rs").contains("plant"));
    assert_none("only the simulation plants bugs", &wrong);
}
