//! The manual against the product: commands, keys, endpoints and links. `tests/it` checks the metrics page.

use quorate_testing::repository::{file, files, root, run};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");

#[test]
fn the_commands_page_has_exactly_the_commands_and_flags_of_help() {
    let page = file("docs/reference/commands.md");
    let mut documented = BTreeMap::new();
    for row in rows(&page, "Commands and flags") {
        let words = code(row[0]).flat_map(str::split_whitespace);
        let command: Vec<_> = words.filter(|word| word.starts_with(char::is_lowercase)).collect();
        documented.insert(command.join(" "), code(row[1]).collect::<BTreeSet<_>>());
    }
    let mut pending = vec![(String::new(), BTreeSet::from(["--help"]))];
    while let Some((command, mut expected)) = pending.pop() {
        let help = run(Command::new(QUORATE).args(command.split_whitespace()).arg("-h"));
        let row = documented.remove(&command);
        expected.extend(row.iter().flatten());
        let names = help_section(&help, "Commands").filter_map(|line| line.split_whitespace().next());
        let subcommands: Vec<_> = names.filter(|name| *name != "help").collect();
        if subcommands.is_empty() {
            assert!(row.is_some(), "`quorate {command}` is not documented");
            let flags = help_section(&help, "Options")
                .filter(|line| line.trim_start().starts_with('-'))
                .filter_map(|line| line.split_whitespace().find(|word| word.starts_with("--")));
            assert_eq!(flags.collect::<BTreeSet<_>>(), expected, "the flags of `quorate {command}`");
        }
        for name in subcommands {
            pending.push((format!("{command} {name}").trim().to_owned(), expected.clone()));
        }
    }
    assert!(documented.is_empty(), "these commands do not exist: {documented:?}");
}

#[test]
fn the_file_pages_have_exactly_the_keys_of_the_schemas() {
    for (kind, page, start) in
        [("region", "region-file", ""), ("policies", "policies", "/definitions/policy")]
    {
        let schema = run(Command::new(QUORATE).args(["schema", kind]));
        let schema: Value = serde_json::from_str(&schema).expect("a JSON Schema");
        let keys = leaf_keys(&schema, schema.pointer(start).expect("a definition"));
        let page = file(&format!("docs/reference/{page}.md"));
        let documented = rows(&page, "Keys").flat_map(|row| code(row[0])).map(str::to_owned).collect();
        let differences: Vec<_> = keys.symmetric_difference(&documented).collect();
        assert!(!keys.is_empty() && differences.is_empty(), "{kind}: only one side has {differences:?}");
    }
}

#[test]
fn the_http_page_and_the_openapi_documents_name_every_endpoint() {
    let page = file("docs/reference/http.md");
    let documents = ["decisions", "admin"].map(|name| file(&format!("docs/reference/openapi/{name}.json")));
    let source: String = files(&["crates/server/src"], &["rs"]).iter().map(|path| file(path)).collect();
    let names = source.split("(\"/v1/").skip(1).filter_map(|s| s.split(['"', ' ']).next());
    let endpoints = Vec::from_iter(names.filter(|name| !name.is_empty()));
    assert!(endpoints.contains(&"check") && endpoints.contains(&"state"), "{endpoints:?}");
    for endpoint in endpoints {
        assert!(page.contains(&format!("/v1/{endpoint}")), "/v1/{endpoint} is not documented");
        // The documents have a path for each action, and none for what a replica refuses.
        let path = format!("\"/v1/{}\"", endpoint.replace("{action}", "promote").replace("{*rest}", "state"));
        assert!(documents.iter().any(|document| document.contains(&path)), "no operation has {path}");
    }
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let mut pages = files(&["docs", "benches", "chaos", "crates", "deploy", "src"], &["md"]);
    pages.extend(["README.md", "CHANGELOG.md"].map(str::to_owned));
    let mut broken = Vec::new();
    for page in &pages {
        let text = file(page);
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (path, heading) = link.split_once('#').unwrap_or((link, ""));
            let here = root().join(page);
            let target = if path.is_empty() { here } else { here.with_file_name(path) };
            let has_heading = |text: String| text.lines().filter_map(anchor).any(|found| found == heading);
            let found = heading.is_empty() || std::fs::read_to_string(&target).is_ok_and(has_heading);
            if !target.exists() || !found {
                broken.push(format!("{page}: {link}"));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn every_page_that_the_source_names_exists() {
    let mut missing = Vec::new();
    for path in files(&["src", "crates", "chaos", "config", "deploy"], &["rs", "lua", "js", "json", "yaml"]) {
        let text = file(&path);
        let pages = text.split("docs/").skip(1).filter_map(|rest| Some(rest.split_once(".md")?.0));
        let gone = |page: &&str| !page.contains(' ') && !root().join(format!("docs/{page}.md")).exists();
        missing.extend(pages.filter(gone).map(|page| format!("{path}: docs/{page}.md")));
    }
    assert!(missing.is_empty(), "{missing:#?}");
}

/// The cells of the table rows under a heading that start with code.
fn rows<'a>(page: &'a str, heading: &str) -> impl Iterator<Item = Vec<&'a str>> {
    let (_, section) = page.split_once(&format!("## {heading}\n")).expect("the heading");
    let lines = section.lines().take_while(|line| !line.starts_with("## "));
    lines.filter(|line| line.starts_with("| `")).map(|line| line.split('|').skip(1).collect())
}

/// The parts between backticks.
fn code(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

fn help_section<'a>(help: &'a str, title: &str) -> impl Iterator<Item = &'a str> {
    let section = help.split_once(&format!("\n{title}:\n")).map_or("", |(_, section)| section);
    section.lines().take_while(|line| !line.is_empty())
}

/// The dotted paths of the keys below `node` that have no keys of their own.
fn leaf_keys(schema: &Value, node: &Value) -> BTreeSet<String> {
    let referenced = node["$ref"].as_str().and_then(|pointer| schema.pointer(&pointer[1..]));
    let alternatives = ["oneOf", "anyOf"].into_iter().filter_map(|key| node[key].as_array()).flatten();
    let Some(properties) = node["properties"].as_object() else {
        let nested = referenced.into_iter().chain(node.get("items")).chain(alternatives);
        return nested.flat_map(|node| leaf_keys(schema, node)).collect();
    };
    let mut keys = BTreeSet::new();
    for (name, value) in properties {
        let below = leaf_keys(schema, value);
        keys.extend(below.is_empty().then(|| name.clone()));
        keys.extend(below.iter().map(|key| format!("{name}.{key}")));
    }
    keys
}

/// The fragment that links to this line, if it is a heading.
fn anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    Some(title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect())
}
