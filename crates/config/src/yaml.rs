//! Parses YAML into a tree whose nodes carry their source locations.
//!
//! The intermediate tree lets one run report every error in a file. Deserializing straight into types would
//! stop at the first.

use super::error::{Diagnostics, Position};
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{Spanned, UserMessageFormatter};
use std::fmt;
use std::path::Path;

/// The size limit of a configuration file.
pub const FILE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The deepest nesting; no valid file needs more than eight levels.
const DEPTH_MAX: usize = 32;
/// The most nodes after expanding aliases. The largest valid policy file has fewer.
const NODES_MAX: usize = 4_000_000;
/// The most parser events that aliases may expand to: forty for each of 10,000 policies.
const REPLAYED_MAX: usize = 400_000;
/// The most documents in one file.
const DOCUMENTS_MAX: usize = 1_024;

/// A value and its source location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct YamlNode {
    pub position: Position,
    pub value: Value,
}

/// A node's content. Scalars keep their source text (`1.10` stays `1.10`), and the reader of each key
/// interprets it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// An empty value, `~` or `null`.
    Null,
    /// Any other scalar.
    Text(String),
    List(Vec<YamlNode>),
    /// A mapping in source order, which may have duplicate keys.
    Map(Vec<(Key, YamlNode)>),
}

/// The key of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    pub position: Position,
    pub name: String,
}

impl YamlNode {
    /// The value of a mapping's key.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Self> {
        let Value::Map(entries) = &self.value else { return None };
        entries.iter().find(|(key, _)| key.name == name).map(|(_, node)| node)
    }

    /// The text of a scalar.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        if let Value::Text(text) = &self.value { Some(text) } else { None }
    }

    /// The items of a list, and none for any other value.
    #[must_use]
    pub fn items(&self) -> &[Self] {
        if let Value::List(items) = &self.value { items } else { &[] }
    }

    /// The items of a list, and any other value as the only one.
    #[must_use]
    pub fn one_or_more(&self) -> &[Self] {
        if let Value::List(items) = &self.value { items } else { std::slice::from_ref(self) }
    }
}

impl Value {
    /// Describes the kind of value for error messages.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Null => "empty",
            Self::Text(_) => "a single value",
            Self::List(_) => "a list",
            Self::Map(_) => "a mapping",
        }
    }
}

/// Parses a file with one document, apart from empty ones.
///
/// # Errors
/// As [`documents`], or there is a second document.
pub fn parse(file: &Path, text: &str) -> Result<YamlNode, Diagnostics> {
    let mut documents = documents(file, text)?.into_iter();
    let (first, mut errors) = (documents.next(), Diagnostics::new(file));
    if let Some(second) = documents.next() {
        errors.push(
            &second.position,
            "this is a second YAML document",
            "merge it with the first, above the `---`",
        );
    }
    errors.into_result(first)
}

/// Parses the documents that are not empty, or yields one empty document. Drops top-level keys that start
/// with `x-`, which hold anchors, as in Compose files.
///
/// # Errors
/// The text is too large or is not YAML. The single error points to where parsing stopped.
pub fn documents(file: &Path, text: &str) -> Result<Vec<YamlNode>, Diagnostics> {
    let mut errors = Diagnostics::new(file);
    if text.len() > FILE_BYTES_MAX {
        let problem = format!("the file has {} bytes", text.len());
        errors.push(&Position::START, problem, format!("at most {FILE_BYTES_MAX} are possible"));
        return errors.into_result(None);
    }
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    match serde_saphyr::from_multiple_with_options::<Raw>(text, options()) {
        Ok(all) if all.is_empty() => Ok(vec![YamlNode { position: Position::START, value: Value::Null }]),
        Ok(all) => Ok(all.into_iter().map(|raw| without_extensions(raw.node(text))).collect()),
        Err(error) => {
            let error = error.without_snippet();
            let position = error.location().map_or(Position::START, |l| position_of(&l));
            let problem = error.render_with_formatter(&UserMessageFormatter);
            let problem = problem.lines().next().unwrap_or_default().trim();
            let (problem, hint) = explain(strip_location(problem), &position, text);
            errors.push(&position, format!("not valid YAML: {problem}"), hint);
            errors.into_result(None)
        }
    }
}

fn without_extensions(mut root: YamlNode) -> YamlNode {
    if let Value::Map(entries) = &mut root.value {
        entries.retain(|(key, _)| !key.name.starts_with("x-"));
    }
    root
}

/// The parser's message without any text from the file, which may be a secret, and a hint.
fn explain<'p>(problem: &'p str, position: &Position, text: &str) -> (&'p str, String) {
    if problem.contains(" tag") {
        return ("a value starts with `!`, which marks a tag", "put the value in quotes".into());
    }
    let line = if let Position::At { line, .. } = position { *line } else { 0 };
    // The parser often notices a mistake only on the next line.
    let mut near = (1..=line).zip(text.lines()).filter(|(number, _)| number + 1 >= line);
    let pasted = near.find_map(|(number, line)| match line {
        _ if line.contains('\u{a0}') => {
            Some(format!("replace the no-break space on line {number} with a space"))
        }
        _ if line.starts_with("```") => Some(format!("remove the Markdown fence on line {number}")),
        _ => None,
    });
    let hint = match problem {
        _ if problem.starts_with("tabs") => "indent with spaces",
        _ if ["unexpected character", "alias", "unknown value"].iter().any(|sign| problem.contains(sign)) => {
            "put a value that starts with a symbol in quotes"
        }
        _ => "fix the YAML there",
    };
    (problem, pasted.unwrap_or_else(|| hint.into()))
}

fn options() -> serde_saphyr::Options {
    serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_events: 2 * NODES_MAX,
            max_nodes: NODES_MAX,
            max_depth: DEPTH_MAX,
            max_documents: DOCUMENTS_MAX,
            // Thousands of policies may share one anchor. `REPLAYED_MAX` bounds the expansion.
            enforce_alias_anchor_ratio: false,
            max_merge_keys: REPLAYED_MAX,
            max_total_scalar_bytes: 2 * FILE_BYTES_MAX,
        },
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: REPLAYED_MAX },
        duplicate_keys: serde_saphyr::DuplicateKeyPolicy::PassThrough,
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::PassThrough,
        strict_booleans: true,
        reject_unsupported_tags: true,
        with_snippet: false,
    }
}

/// Removes the parser's own location from a message, because the diagnostic already starts with one.
fn strip_location(problem: &str) -> &str {
    problem.split_once(" at line ").map_or(problem, |(before, _)| before)
}

fn position_of(location: &serde_saphyr::Location) -> Position {
    Position::At { line: location.line().max(1), column: location.column().max(1) }
}

/// A node as the deserializer produces it.
struct Raw(Spanned<RawValue>);

enum RawValue {
    Null,
    /// A string, with its escapes resolved.
    Text(String),
    /// A plain scalar that the parser took for a number or a boolean, formatted back to text.
    Inferred(String),
    List(Vec<Raw>),
    Map(Vec<(Raw, Raw)>),
}

impl Raw {
    /// Converts to a node with its position. `text` is the whole file.
    fn node(self, text: &str) -> YamlNode {
        let Spanned { value, referenced, defined } = self.0;
        // An alias takes its location from its use, and its text from its anchor.
        let position = position_of(if referenced.line() == 0 { &defined } else { &referenced });
        let value = match value {
            RawValue::Null => Value::Null,
            RawValue::Text(text) => Value::Text(text),
            RawValue::Inferred(inferred) => {
                let source = source_text(text, &defined).filter(|w| !w.is_empty());
                Value::Text(source.map_or(inferred, str::to_owned))
            }
            RawValue::List(items) => Value::List(items.into_iter().map(|item| item.node(text)).collect()),
            RawValue::Map(entries) => {
                Value::Map(entries.into_iter().map(|(k, v)| (k.key(text), v.node(text))).collect())
            }
        };
        YamlNode { position, value }
    }

    fn key(self, text: &str) -> Key {
        let YamlNode { position, value } = self.node(text);
        let name = match value {
            Value::Text(name) => name,
            // No known key looks like this: it is reported as unknown.
            Value::Null | Value::List(_) | Value::Map(_) => format!("({})", value.kind()),
        };
        Key { position, name }
    }
}

fn source_text<'t>(text: &'t str, location: &serde_saphyr::Location) -> Option<&'t str> {
    let span = location.span();
    let start = usize::try_from(span.byte_offset()?).ok()?;
    let end = start.checked_add(usize::try_from(span.byte_len()?).ok()?)?;
    text.get(start..end).map(str::trim)
}

impl<'de> Deserialize<'de> for Raw {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Spanned::deserialize(deserializer).map(Self)
    }
}

impl<'de> Deserialize<'de> for RawValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(RawVisitor)
    }
}

struct RawVisitor;

impl<'de> Visitor<'de> for RawVisitor {
    type Value = RawValue;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value, a list or a mapping")
    }

    fn visit_unit<E>(self) -> Result<RawValue, E> {
        Ok(RawValue::Null)
    }

    fn visit_none<E>(self) -> Result<RawValue, E> {
        Ok(RawValue::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<RawValue, E> {
        Ok(RawValue::Inferred(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<RawValue, E> {
        Ok(RawValue::Inferred(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<RawValue, E> {
        Ok(RawValue::Inferred(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<RawValue, E> {
        Ok(RawValue::Inferred(value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<RawValue, E> {
        Ok(RawValue::Text(value.to_owned()))
    }

    fn visit_string<E>(self, value: String) -> Result<RawValue, E> {
        Ok(RawValue::Text(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<RawValue, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(RawValue::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<RawValue, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry()? {
            entries.push(entry);
        }
        Ok(RawValue::Map(entries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> YamlNode {
        parse(Path::new("f.yaml"), text).unwrap()
    }

    fn get<'n>(node: &'n YamlNode, key: &str) -> &'n YamlNode {
        let Value::Map(entries) = &node.value else { panic!("not a map: {node:?}") };
        &entries.iter().find(|(k, _)| k.name == key).unwrap().1
    }

    fn text(node: &YamlNode) -> &str {
        let Value::Text(text) = &node.value else { panic!("not a scalar: {node:?}") };
        text
    }

    #[test]
    fn scalars_keep_their_source_text() {
        let node = read(
            "{a: 1.10, b: 0x10, c: yes, d: TRUE, e: \"q\\n\", f: ~, g: 1e999, h: .nan, i: 007, j: -0, k: '5', \
             l: 12345678901234567890123, m: 2026-01-01, n: é 1, o: 1_0}",
        );
        let texts: Vec<_> = "abcdeghijklmno".chars().map(|k| text(get(&node, &k.to_string()))).collect();
        let source = [
            "1.10",
            "0x10",
            "yes",
            "TRUE",
            "q\n",
            "1e999",
            ".nan",
            "007",
            "-0",
            "5",
            "12345678901234567890123",
            "2026-01-01",
            "é 1",
            "1_0",
        ];
        assert_eq!(texts, source);
        assert_eq!(get(&node, "f").value, Value::Null);
    }

    #[test]
    fn nodes_carry_their_location() {
        let node = read("# é\na:\n  - x\n  - é: 1\n    b: 2\n");
        let Value::List(items) = &get(&node, "a").value else { panic!() };
        assert_eq!(items[0].position, Position::At { line: 3, column: 5 });
        let Value::Map(entries) = &items[1].value else { panic!() };
        assert_eq!(entries[0].1.position, Position::At { line: 4, column: 8 });
        assert_eq!(entries[1].0.position, Position::At { line: 5, column: 5 });
    }

    #[test]
    fn alias_has_its_own_location_and_the_text_of_its_anchor() {
        let node = read("a: &x 1.10\nb: *x\n");
        assert_eq!(text(get(&node, "b")), "1.10");
        assert_eq!(get(&node, "b").position, Position::At { line: 2, column: 4 });
    }

    #[test]
    fn invalid_yaml_yields_one_error_where_parsing_stopped() {
        let message = parse(Path::new("f.yaml"), "a: [1, 2\nb: 3\n").unwrap_err().to_string();
        assert!(message.starts_with("f.yaml:2:"), "{message}");
        assert_eq!(message.lines().count(), 1, "{message}");
        let bomb = "a: &a [1,1,1,1,1,1,1,1,1]\nb: &b [*a,*a,*a,*a,*a,*a,*a,*a,*a]\nc: &c [*b,*b,*b,*b,*b,*b,*b,*b]\n\
                    d: &d [*c,*c,*c,*c,*c,*c,*c]\ne: &e [*d,*d,*d,*d,*d,*d,*d]\nf: &f [*e,*e,*e,*e,*e,*e]\n\
                    g: [*f,*f,*f,*f,*f,*f]\n";
        assert!(parse(Path::new("f.yaml"), bomb).is_err());
        assert!(parse(Path::new("f.yaml"), &"[".repeat(10_000)).is_err());
        assert!(parse(Path::new("f.yaml"), &"- ".repeat(10_000)).is_err());
    }
}
