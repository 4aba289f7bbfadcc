//! Reads a YAML file of policy tests for `quorate test`. A test is a list of steps, such as requests and
//! waits, with their expected results.

mod steps;

pub use steps::{Action, Ask, Expected, Request, STEP_KEYS, Step};

use super::decode::{self, Mapping};
use super::error::{ConfigError, Diagnostics, Position};
use super::settings::{ForwardAuth, Unmatched};
use super::yaml::{self, Value, YamlNode};
use super::{customers, file, policies, region};
use quorate_quota::amount::Micros;
use quorate_quota::policy::Policy;
use std::path::Path;

/// The top-level keys.
pub const KEYS: &[&str] = &["policies", "region", "forward_auth", "start", "customers", "tests"];
const TEST: &[&str] = &["name", "start", "customers", "steps"];
const NAME_BYTES_MAX: usize = 500;
/// Midnight UTC on Monday, 1 January 2024, when a window of every calendar unit begins.
const START_DEFAULT: Micros = Micros::seconds(1_704_067_200);

/// A file of policy tests, with the policies and region settings that it refers to.
#[derive(Clone, Debug)]
pub struct TestFile {
    pub policies: Vec<Policy>,
    pub forward_auth: Option<ForwardAuth>,
    pub unmatched: Unmatched,
    pub tests: Vec<Test>,
}

/// One test: a list of steps that starts with all limits unused.
#[derive(Clone, Debug)]
pub struct Test {
    pub name: String,
    pub start: Micros,
    /// The steps that register the file's customers and then the test's own, before the test's first step.
    pub setup: Vec<Step>,
    pub steps: Vec<Step>,
}

/// Loads a file of tests, and the files that it names.
///
/// # Errors
/// One of them is unreadable or invalid.
pub fn load(file: &Path) -> Result<TestFile, ConfigError> {
    let (root, mut errors) = (tree(file)?, Diagnostics::new(file));
    if root.get("tests").is_none() {
        let hint = "give a file with `policies: FILE` and `tests:`, such as config/policies.test.yaml";
        errors.push(&Position::START, "this file has no `tests`", hint);
        return Err(ConfigError::Invalid(errors));
    }
    let Some(top) = Mapping::of(&root, "", KEYS, &mut errors) else {
        return Err(ConfigError::Invalid(errors));
    };
    let beside = |name: &str| file.parent().unwrap_or(Path::new("")).join(name);
    let policies = match top.require(
        "policies",
        "name the file to test, such as `policies: policies.yaml`",
        &mut errors,
    ) {
        Some(YamlNode { value: Value::Text(name), .. }) => policies::load(&beside(name), None)?,
        Some(_) => policies::read(file, &only(&root, "policies"), None).map_err(ConfigError::Invalid)?,
        None => return Err(ConfigError::Invalid(errors)),
    };
    let region_file = top.read("region", &mut errors, |name| Ok(beside(name)));
    let (of_region, unmatched) = match region_file {
        Some(named) => region::read_matching(&named, &tree(&named)?).map_err(ConfigError::Invalid)?,
        None => (None, Unmatched::Allow),
    };
    let (own, _) = region::read_matching(file, &only(&root, "forward_auth")).map_err(ConfigError::Invalid)?;
    let forward_auth = own.or(of_region);
    let reader = steps::Reader::new(&policies, forward_auth.is_some());
    let tests = tests(&top, &reader, &mut errors);
    let tests = errors.into_result(tests).map_err(ConfigError::Invalid)?;
    Ok(TestFile { policies, forward_auth, unmatched, tests })
}

fn tree(file: &Path) -> Result<YamlNode, ConfigError> {
    yaml::parse(file, &file::read(file)?).map_err(ConfigError::Invalid)
}

/// A copy of the mapping `root` with only this `key`.
fn only(root: &YamlNode, key: &str) -> YamlNode {
    let entries = if let Value::Map(entries) = &root.value { &entries[..] } else { &[] };
    let value = Value::Map(entries.iter().filter(|(of, _)| of.name == key).cloned().collect());
    YamlNode { position: root.position.clone(), value }
}

fn tests(top: &Mapping<'_>, reader: &steps::Reader<'_>, errors: &mut Diagnostics) -> Option<Vec<Test>> {
    let start = top.read_or("start", START_DEFAULT, errors, customers::time);
    let setup = setup(top, reader, errors);
    let shared = (start.unwrap_or(START_DEFAULT), setup.as_deref().unwrap_or_default());
    let all =
        not_empty(top.get("tests")?, "tests", errors)?.iter().map(|node| test(node, shared, reader, errors));
    let all: Vec<Option<Test>> = all.collect();
    start.and(setup).and(all.into_iter().collect())
}

fn test(
    node: &YamlNode,
    (start, shared): (Micros, &[Step]),
    reader: &steps::Reader<'_>,
    errors: &mut Diagnostics,
) -> Option<Test> {
    let fields = Mapping::of(node, "tests", TEST, errors)?;
    let name =
        fields.require("name", "say what the test shows, such as `name: three a day`", errors).and_then(
            |_| fields.read("name", errors, |text| decode::plain(text, NAME_BYTES_MAX).map(str::to_owned)),
        );
    let (start, own) =
        (fields.read_or("start", start, errors, customers::time), setup(&fields, reader, errors));
    let list = fields.require("steps", "list its requests below `steps:`", errors)?;
    let steps: Vec<Option<Step>> =
        not_empty(list, "steps", errors)?.iter().map(|step| reader.step(step, errors)).collect();
    let (steps, setup) = (steps.into_iter().collect::<Option<_>>()?, [shared, &own?].concat());
    Some(Test { name: name?, start: start?, setup, steps })
}

fn setup(fields: &Mapping<'_>, reader: &steps::Reader<'_>, errors: &mut Diagnostics) -> Option<Vec<Step>> {
    let Some(list) = fields.get("customers") else { return Some(Vec::new()) };
    let step = |node: &YamlNode| {
        Some(Step { position: node.position.clone(), action: reader.customer(node, errors)? })
    };
    let items = list.items();
    let steps: Vec<Option<Step>> = items.iter().map(step).collect();
    decode::items(list, "customers", errors).and(steps.into_iter().collect())
}

/// The items of a list, which must not be empty: an empty list would pass and test nothing.
fn not_empty<'n>(node: &'n YamlNode, name: &str, errors: &mut Diagnostics) -> Option<&'n [YamlNode]> {
    let items = decode::items(node, name, errors)?;
    if items.is_empty() {
        errors.push(&node.position, format!("`{name}` is empty"), "give it at least one");
    }
    Some(items)
}
