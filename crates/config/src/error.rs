//! Configuration errors, each with a location and a hint.

pub use quorate_logging::text::excerpt;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The most errors reported for one file.
const DIAGNOSTICS_MAX: usize = 100;

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{}: cannot read it: {error}; check the path and its permissions", file.display())]
    Unreadable { file: PathBuf, error: std::io::Error },
    #[error("{0}")]
    Invalid(Diagnostics),
}

/// All errors of one file. `Display` prints one per line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostics {
    file: PathBuf,
    errors: Vec<Diagnostic>,
    /// The number of errors beyond [`DIAGNOSTICS_MAX`].
    omitted: usize,
}

/// One error in a file or an environment variable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    pub position: Position,
    /// What is wrong. Never contains a secret.
    pub problem: String,
    /// How to fix the problem.
    pub hint: String,
}

/// The source location of a value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Position {
    /// A position in the file. Lines and columns start at 1.
    At {
        line: u64,
        /// In characters.
        column: u64,
    },
    /// The name of an environment variable.
    Env(Arc<str>),
}

impl fmt::Display for Diagnostic {
    /// Formats as `LINE:COL: problem; hint` or `VARIABLE: problem; hint`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { position, problem, hint } = self;
        match position {
            Position::At { line, column } => write!(f, "{line}:{column}: {problem}; {hint}"),
            Position::Env(name) => write!(f, "{name}: {problem}; {hint}"),
        }
    }
}

impl Position {
    /// The start of the file, where errors about the whole file are reported.
    pub const START: Self = Self::At { line: 1, column: 1 };
}

impl fmt::Display for Position {
    /// Formats as `line 3` or the variable's name, for hints that refer to another location.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::At { line, .. } => write!(f, "line {line}"),
            Self::Env(name) => f.write_str(name),
        }
    }
}

impl Diagnostics {
    #[must_use]
    pub fn new(file: &Path) -> Self {
        Self { file: file.to_owned(), errors: Vec::new(), omitted: 0 }
    }

    /// Records an error, or only counts it once the list is full.
    pub fn push(&mut self, position: &Position, problem: impl Into<String>, hint: impl Into<String>) {
        if self.is_full() {
            self.omitted += 1;
            return;
        }
        self.errors.push(Diagnostic {
            position: position.clone(),
            problem: problem.into(),
            hint: hint.into(),
        });
    }

    #[must_use]
    pub fn file(&self) -> &Path {
        &self.file
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.errors.is_empty()
    }

    /// True if further errors are only counted.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.errors.len() >= DIAGNOSTICS_MAX
    }

    pub fn iter(&self) -> impl Iterator<Item = &Diagnostic> {
        self.errors.iter()
    }

    /// Returns `value` if no error was recorded.
    ///
    /// # Errors
    /// The recorded errors in line order, or a generic error if there are none and `value` is `None`.
    pub fn into_result<T>(mut self, value: Option<T>) -> Result<T, Self> {
        match value {
            Some(value) if self.errors.is_empty() => Ok(value),
            _ => {
                if self.errors.is_empty() {
                    self.push(&Position::START, "the file could not be used", "check it against config/");
                }
                self.errors.sort_by(|a, b| a.position.cmp(&b.position));
                Err(self)
            }
        }
    }
}

impl fmt::Display for Diagnostics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file = self.file.display();
        for (index, error) in self.errors.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            match error.position {
                Position::At { .. } => write!(f, "{file}:{error}")?,
                Position::Env(_) => write!(f, "{error}")?,
            }
        }
        if self.omitted > 0 {
            write!(f, "\n{file}: {} more faults; fix these first", self.omitted)?;
        }
        Ok(())
    }
}

impl std::error::Error for Diagnostics {}

/// Formats names as `` `a`, `b` or `c` ``.
#[must_use]
pub fn one_of(names: &[&str]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("`{name}`")).collect();
    match quoted.split_last() {
        None => "nothing".to_owned(),
        Some((last, [])) => last.clone(),
        Some((last, rest)) => format!("{} or {last}", rest.join(", ")),
    }
}

/// The hint for an unknown name: the closest known name, or all of them if none is close.
#[must_use]
pub fn did_you_mean(name: &str, known: &[&str]) -> String {
    match nearest(name, known) {
        Some(known) => format!("did you mean `{known}`?"),
        None => format!("it may be {}", one_of(known)),
    }
}

/// The known name of which `name` is probably a misspelling.
#[must_use]
pub fn nearest<'k>(name: &str, known: &[&'k str]) -> Option<&'k str> {
    const BYTES_MAX: usize = 64;
    if name.len() > BYTES_MAX {
        return None;
    }
    let (edits, known) = known.iter().map(|k| (strsim::osa_distance(name, k), *k)).min()?;
    (edits <= 1 + known.len() / 4).then_some(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_near_name_is_suggested_and_a_far_one_is_not() {
        let known = ["unlimited", "limit", "match", "mode"];
        assert_eq!(did_you_mean("unlimied", &known), "did you mean `unlimited`?");
        assert_eq!(did_you_mean("limti", &known), "did you mean `limit`?");
        assert_eq!(did_you_mean("xyz", &known), "it may be `unlimited`, `limit`, `match` or `mode`");
        assert_eq!(did_you_mean("", &known), "it may be `unlimited`, `limit`, `match` or `mode`");
    }

    #[test]
    fn excerpt_is_short_and_on_one_line() {
        assert_eq!(excerpt("a\nb"), "`a\\nb`");
        assert_eq!(excerpt(&"x".repeat(100)).chars().count(), 43);
    }

    #[test]
    fn errors_are_sorted_by_line_and_capped() {
        let mut errors = Diagnostics::new(Path::new("f.yaml"));
        errors.push(&Position::At { line: 2, column: 1 }, "b", "hint b");
        errors.push(&Position::At { line: 1, column: 9 }, "a", "hint a");
        let message = errors.clone().into_result(Some(())).unwrap_err().to_string();
        assert_eq!(message, "f.yaml:1:9: a; hint a\nf.yaml:2:1: b; hint b");
        (0..200).for_each(|_| errors.push(&Position::START, "c", "hint c"));
        assert!(errors.to_string().ends_with("102 more faults; fix these first"));
    }
}
