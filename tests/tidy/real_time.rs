//! No test of `cargo test` waits for real time or measures it, since a slow machine would fail it.
//!
//! The check reads tokens, so it sees into macros too. It follows calls by their names.

use super::{assert_none, workspace};
use proc_macro2::{Delimiter, Group, TokenStream, TokenTree};
use quorate_testing::repository::root;
use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};

const RULE: &str = "these tests sleep or measure real time, so a slow machine fails them. \
    Pause the clock with #[tokio::test(start_paused = true)], \
    or wait for a condition with quorate_testing::eventually or timeout(HANG, ..)";

/// A function of test code.
#[derive(Default)]
struct Function {
    file: PathBuf,
    /// The type or trait that it belongs to.
    owner: Option<String>,
    name: String,
    /// Its attributes, without spaces.
    attributes: Vec<String>,
    /// Each name that it calls or gives a path, and what stands before that.
    names: BTreeSet<(Prefix, String)>,
    /// Its first call that waits for a time or measures one, on a clock that can be paused.
    timer: Option<String>,
    /// A paused clock does not help with `thread::sleep`.
    blocks: bool,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Prefix {
    Nothing,
    Dot,
    /// The module or type before `::`.
    Path(String),
}

/// Where an item stands.
#[derive(Clone)]
struct Place {
    file: PathBuf,
    /// Has the files of its modules.
    folder: PathBuf,
    owner: Option<String>,
    is_test_code: bool,
}

impl Function {
    fn read_body(&mut self, body: TokenStream) {
        let tokens = Vec::from_iter(body);
        for (at, token) in tokens.iter().enumerate() {
            let name = match token {
                TokenTree::Ident(name) => name.to_string(),
                TokenTree::Group(group) => {
                    self.read_body(group.stream());
                    continue;
                }
                _ => continue,
            };
            let prefix = match &tokens[..at] {
                [.., TokenTree::Ident(path), a, b] if is(a, ':') && is(b, ':') => {
                    Prefix::Path(path.to_string())
                }
                [.., a, b] if is(b, '.') && !is(a, '.') => Prefix::Dot,
                _ => Prefix::Nothing,
            };
            let arguments = tokens.get(at + 1).and_then(|next| group(next, Delimiter::Parenthesis));
            if arguments.is_some_and(|arguments| is_timer(&prefix, &name, arguments)) {
                self.blocks |= prefix == Prefix::Path("thread".into());
                self.timer.get_or_insert_with(|| name.clone());
            }
            if arguments.is_some() || matches!(prefix, Prefix::Path(_)) {
                self.names.insert((prefix, name));
            }
        }
    }

    fn has(&self, attribute: impl Fn(&str) -> bool) -> bool {
        self.attributes.iter().any(|own| attribute(own))
    }

    /// The functions that it may call. One of its own file hides those of the same name elsewhere.
    fn callees<'a>(&'a self, all: &'a [Self]) -> impl Iterator<Item = usize> + 'a {
        self.names.iter().flat_map(move |(prefix, name)| {
            let fits = |other: &Self| match (prefix, &other.owner) {
                (Prefix::Nothing, owner) => owner.is_none(),
                (Prefix::Dot, owner) => owner.is_some(),
                (Prefix::Path(path), Some(owner)) => {
                    path == owner || path == "Self" && other.owner == self.owner
                }
                (Prefix::Path(path), None) => path.starts_with(char::is_lowercase),
            };
            let mut found =
                Vec::from_iter((0..all.len()).filter(|&at| all[at].name == *name && fits(&all[at])));
            if *prefix == Prefix::Nothing && found.iter().any(|&at| all[at].file == self.file) {
                found.retain(|&at| all[at].file == self.file);
            }
            found
        })
    }
}

fn is_timer(prefix: &Prefix, name: &str, arguments: &Group) -> bool {
    let mut first = arguments.stream().into_iter().take_while(|token| !is(token, ','));
    match name {
        "sleep" | "sleep_until" | "elapsed" => true,
        "timeout" | "timeout_at" => *prefix != Prefix::Dot && !first.any(|token| token.to_string() == "HANG"),
        _ => false,
    }
}

fn is(token: &TokenTree, sign: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == sign)
}

fn group(token: &TokenTree, delimiter: Delimiter) -> Option<&Group> {
    let TokenTree::Group(group) = token else { return None };
    (group.delimiter() == delimiter).then_some(group)
}

fn read_file(place: &Place, found: &mut Vec<Function>) {
    let text = fs::read_to_string(&place.file).unwrap_or_else(|e| panic!("{}: {e}", place.file.display()));
    read_items(text.parse().expect("Rust"), place, found);
}

/// An item ends with a semicolon or a block.
fn read_items(items: TokenStream, place: &Place, found: &mut Vec<Function>) {
    let tokens = Vec::from_iter(items);
    for item in tokens.split_inclusive(|token| is(token, ';') || group(token, Delimiter::Brace).is_some()) {
        let attributes = item.iter().filter_map(|token| group(token, Delimiter::Bracket));
        let attributes = Vec::from_iter(attributes.map(|group| group.stream().to_string().replace(' ', "")));
        let words = item.iter().filter(|token| matches!(token, TokenTree::Ident(_)));
        let words = Vec::from_iter(words.map(ToString::to_string));
        let after = |keyword: &str| words.iter().skip_while(|word| *word != keyword).nth(1).cloned();
        let body = item.last().and_then(|last| group(last, Delimiter::Brace)).map(Group::stream);

        let mut place = place.clone();
        let mut conditions = attributes.iter().filter_map(|own| own.strip_prefix("cfg(")?.strip_suffix(')'));
        place.is_test_code |= conditions.any(super::imports::is_for_tests);
        if let Some(name) = after("mod") {
            place.folder.push(name);
            if body.is_none() {
                let path = attributes.iter().find_map(|own| own.strip_prefix("path=\"")?.strip_suffix('"'));
                let usual = [place.folder.with_extension("rs"), place.folder.join("mod.rs")];
                let files = path.map_or(usual.to_vec(), |path| vec![place.file.with_file_name(path)]);
                place.file = files.into_iter().find(|file| file.exists()).expect("the module's file");
                read_file(&place, found);
            }
        }
        match (after("fn"), body) {
            (Some(name), Some(body)) if place.is_test_code => {
                let Place { file, owner, .. } = place;
                let mut function = Function { file, owner, name, attributes, ..Function::default() };
                function.read_body(body);
                found.push(function);
            }
            (None, Some(body)) => {
                place.owner = owner(item);
                read_items(body, &place, found);
            }
            _ => {}
        }
    }
}

/// `B` of `impl<T> A for B<T>`, `impl B` or `trait B`.
fn owner(item: &[TokenTree]) -> Option<String> {
    let head = item.iter().map(ToString::to_string).skip_while(|word| word != "impl" && word != "trait");
    let (mut depth, mut last) = (0, None);
    for word in head.take_while(|word| word != "where") {
        depth += i32::from(word == "<") - i32::from(word == ">");
        if depth == 0 && word.starts_with(char::is_uppercase) {
            last = Some(word);
        }
    }
    last
}

/// The test code of the target that begins in `file`.
fn test_code(file: &Path, is_test_code: bool) -> Vec<Function> {
    let (mut found, folder) = (Vec::new(), file.parent().expect("a folder").to_owned());
    read_file(&Place { file: file.to_owned(), folder, owner: None, is_test_code }, &mut found);
    found
}

/// One line for each test that uses real time, with the shortest chain of calls that leads there.
fn violations(all: &[Function]) -> Vec<String> {
    let callees = Vec::from_iter(all.iter().map(|function| Vec::from_iter(function.callees(all))));
    let violation = |(at, test): (usize, &Function)| {
        let is_test = test.has(|own| own == "test" || own.starts_with("tokio::test"));
        if !is_test || test.has(|own| own == r#"ignore="long""#) {
            return None;
        }
        let is_paused = test.has(|own| own.contains("start_paused=true"));
        let (mut seen, mut pending) = (BTreeSet::from([at]), VecDeque::from([(at, test.name.clone())]));
        while let Some((at, chain)) = pending.pop_front() {
            if let Some(timer) = all[at].timer.as_ref().filter(|_| !is_paused || all[at].blocks) {
                let file = test.file.strip_prefix(root()).unwrap_or(&test.file);
                return Some(format!("{}: {chain} -> {timer}", file.display()));
            }
            let unseen = callees[at].iter().filter(|next| seen.insert(**next));
            pending.extend(unseen.map(|&next| (next, format!("{chain} -> {}", all[next].name))));
        }
        None
    };
    all.iter().enumerate().filter_map(violation).collect()
}

#[test]
fn no_test_depends_on_real_time() {
    let (mut wrong, mut functions) = (Vec::new(), 0);
    // The simulation pauses the clock of each run itself.
    for package in workspace::packages().iter().filter(|package| package["name"] != "quorate-sim") {
        for target in package["targets"].as_array().expect("a list").iter().filter(|of| of["test"] == true) {
            let all = test_code(&workspace::path(&target["src_path"]), target["kind"][0] == "test");
            functions += all.len();
            wrong.extend(violations(&all));
        }
    }
    assert!(functions > 1_000, "{functions}");
    assert_none(RULE, &wrong);
}

#[test]
fn real_time_is_found_in_a_test_a_macro_and_a_helper() {
    let src = tempfile::tempdir().expect("a folder");
    let library = "
        async fn product() { sleep(SECOND).await }
        #[cfg(test)] mod support;
        #[cfg(test)] mod tests {
            #[tokio::test] async fn sleeps() { tokio::time::sleep(SECOND).await }
            #[test] fn measures() { assert!(began.elapsed() < SECOND) }
            #[tokio::test] async fn is_impatient() { timeout(SECOND, product()).await }
            #[tokio::test] async fn hides_it() { select! { () = Node::new().settle() => () } }
            #[tokio::test(start_paused = true)] async fn blocks() { std::thread::sleep(SECOND) }

            #[tokio::test] async fn is_patient() { timeout(2 * HANG, product()).await; Node::new() }
            #[tokio::test(start_paused = true)] async fn is_paused() { Node::new().settle().await }
            #[tokio::test] #[ignore = \"long\"] async fn is_long() { nap().await }
        }";
    let support = "
        impl Node { fn new() -> Self { Self } async fn settle(&self) { nap().await } }
        impl<T: Clone> Slow<T> { fn new() { thread::sleep(SECOND) } }
        async fn nap() { sleep(SECOND).await }";
    for (name, text) in [("lib.rs", library), ("support.rs", support)] {
        fs::write(src.path().join(name), text).expect("a file");
    }
    let found = violations(&test_code(&src.path().join("lib.rs"), false));
    let chains = Vec::from_iter(found.iter().filter_map(|line| Some(line.split_once("lib.rs: ")?.1)));
    let expected = [
        "sleeps -> sleep",
        "measures -> elapsed",
        "is_impatient -> timeout",
        "hides_it -> settle -> nap -> sleep",
        "blocks -> sleep",
    ];
    assert_eq!(chains, expected);
}
