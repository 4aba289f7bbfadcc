//! The rules of docs/design/code.md that no lint checks.

mod imports;
mod manual;
mod real_time;
mod workspace;

use quorate_testing::repository::{file, files, root};

/// rustfmt's `max_width`, which it does not apply to comments.
const COMMENT_COLUMNS_MAX: usize = 110;

/// Crates, and their modules, without I/O, clocks, randomness or floats.
const PURE: &[(&str, &str)] = &[("quota", "crate"), ("pool", "crate"), ("leases", "crate::borrower")];
/// What they must not name, besides dependencies.
const IMPURE: &[&str] = &[
    "f32",
    "f64",
    "std::env",
    "std::fs",
    "std::io",
    "std::net",
    "std::thread",
    "std::time::Instant",
    "std::time::SystemTime",
];
/// The only dependencies that they may use.
const PURE_CRATES: &[&str] = &[
    "ahash",
    "blake3",
    "immutable_chunkmap",
    "ipnet",
    "miniz_oxide",
    "percent_encoding",
    "postcard",
    "quorate_bugs",
    "quorate_pool",
    "quorate_quota",
    "serde",
    "itoa",
    "smallvec",
    "thin_vec",
    "thiserror",
];

#[test]
fn modules_have_no_cycles() {
    for src in ["src", "chaos/src", "chaos/checks/src"] {
        let mut graph = imports::Graph::new();
        for (module, used) in imports::graph(&root().join(src)) {
            let Some(top) = top_module(&module) else { continue };
            let others = used.iter().filter_map(|path| top_module(path)).filter(|other| *other != top);
            graph.entry(top.to_owned()).or_default().extend(others.map(str::to_owned));
        }
        let cycles: Vec<String> = imports::cycles(&graph).iter().map(|cycle| cycle.join(", ")).collect();
        assert_none(&format!("in {src} these modules import each other"), &cycles);
    }
}

/// The table in `crates/limiter/src/lib.rs` lists its layers.
#[test]
fn the_limiter_imports_only_from_the_layers_above() {
    let source = file("crates/limiter/src/lib.rs");
    let rows: Vec<&str> =
        source.lines().filter_map(|line| line.strip_prefix("//! | `")?.split(" | ").next()).collect();
    let layer = |path: &str| {
        let name = top_module(path)?;
        let row = rows.iter().position(|row| row.split('`').any(|listed| listed == name));
        Some(row.unwrap_or_else(|| panic!("`{name}` has no row in crates/limiter/src/lib.rs")))
    };
    let mut graph = imports::graph(&root().join("crates/limiter/src"));
    graph.retain(|module, _| layer(module).is_some());
    assert!(rows.len() > 5 && graph.len() > 40, "{rows:?}");
    let mut wrong = Vec::new();
    for (module, used) in &graph {
        let is_impure =
            |path: &str| ["crate::state", "quorate_clock", "tokio::"].iter().any(|p| path.starts_with(p));
        let is_wrong =
            |path: &&String| layer(path) > layer(module) || module.contains("::judge") && is_impure(path);
        wrong.extend(used.iter().filter(is_wrong).map(|path| format!("{module} uses {path}")));
    }
    assert_none("crates/limiter/src/lib.rs forbids these imports", &wrong);
    let cycles: Vec<String> = imports::cycles(&graph).iter().map(|cycle| cycle.join(", ")).collect();
    assert_none("these files import each other", &cycles);
}

#[test]
fn the_core_has_no_io_clock_or_floats() {
    let mut wrong = Vec::new();
    for (name, pure) in PURE {
        let manifest = file(&format!("crates/{name}/Cargo.toml")).replace('-', "_");
        let dependencies = manifest.lines().filter(|line| line.contains("workspace = true"));
        let crates = dependencies.filter_map(|line| line.split(['.', ' ']).next());
        let crates: Vec<&str> = crates.filter(|name| !PURE_CRATES.contains(name)).collect();
        assert!(*name != "leases" || crates.contains(&"tokio"), "{crates:?}");
        let is_impure = |path: &&String| match path.split_once("::") {
            Some(("crate", _)) => !path.starts_with(pure),
            Some((first, _)) if crates.contains(&first) => true,
            _ => IMPURE.iter().any(|impure| path.starts_with(impure)),
        };
        let mut graph = imports::graph(&root().join(format!("crates/{name}/src")));
        graph.retain(|module, _| module.starts_with(pure));
        assert!(graph.len() > 5, "{name} has no {pure}");
        for (module, used) in &graph {
            wrong.extend(used.iter().filter(is_impure).map(|path| format!("{name}: {module} uses {path}")));
        }
    }
    assert_none("pass time and data in as arguments", &wrong);
}

/// A line of `tracing`'s own macros would have the crate's name as its target, and escape users' filters.
#[test]
fn log_lines_keep_their_targets() {
    let macros = ["error", "warn", "info", "debug", "trace"].map(|level| format!("tracing::{level}"));
    let mut wrong = Vec::new();
    // `telemetry` repeats lines under a target that it names.
    for (name, graph) in workspace::GRAPHS.iter().filter(|(name, _)| name != "quorate-telemetry") {
        for (module, used) in graph {
            let used = used.iter().filter(|path| macros.contains(path));
            wrong.extend(used.map(|path| format!("{name}: {module} uses {path}")));
        }
    }
    assert_none("use the macros of quorate_logging", &wrong);
}

#[test]
fn comments_are_as_narrow_as_code() {
    let wide = lines_where(|line| {
        let comment = ["//", "-- "].iter().any(|start| line.trim_start().starts_with(start));
        comment && !line.ends_with('|') && line.chars().count() > COMMENT_COLUMNS_MAX
    });
    assert_none(&format!("wrap these at {COMMENT_COLUMNS_MAX} columns"), &wide);
}

#[test]
fn nothing_is_unfinished() {
    let markers = ["todo!", "unimplemented!", "dbg!", "FIXME", "XXX"];
    assert_none("finish these", &lines_where(|line| markers.iter().any(|marker| line.contains(marker))));
}

/// `./tests/run all` runs the ignored tests, so none can be switched off that way. `./tests/run` runs the
/// store's unit tests that need Redis, and finds them by their module.
#[test]
fn only_long_tests_are_ignored() {
    let mut wrong =
        lines_where(|line| line.trim().starts_with("#[ignore") && line.trim() != r#"#[ignore = "long"]"#);
    wrong.retain(|line| {
        !(line.starts_with("crates/store/src/redis/twin_tests") && line.ends_with(r#""needs Redis"]"#))
    });
    assert_none(r#"write #[ignore = "long"], or make the test pass"#, &wrong);
}

/// `judge` of `crate::judge::funds`.
fn top_module(path: &str) -> Option<&str> {
    path.strip_prefix("crate::")?.split("::").next()
}

/// Every source file but this one, which names what it forbids.
fn sources() -> impl Iterator<Item = String> {
    files(&["src", "crates", "tests", "benches", "chaos"], &["rs", "lua"])
        .into_iter()
        .filter(|path| path != file!())
}

fn lines_where(wanted: impl Fn(&str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for path in sources() {
        let text = file(&path);
        let lines = (1..).zip(text.lines()).filter(|(_, line)| wanted(line));
        found.extend(lines.map(|(number, line)| format!("{path}:{number}: {}", line.trim())));
    }
    found
}

#[track_caller]
fn assert_none(rule: &str, violations: &[String]) {
    assert!(violations.is_empty(), "{rule}:\n{}", violations.join("\n"));
}
