//! Positions in the imported files.

use crate::error::Position;
use std::path::Path;
use std::sync::Arc;

/// A position in one of the input files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceLocation {
    pub file: Arc<Path>,
    /// The file's index among the inputs.
    pub(super) order: usize,
    pub position: Position,
}

/// The sort key of a [`SourceLocation`].
pub(super) type LocationKey<'a> = (usize, &'a Position);

impl SourceLocation {
    pub(super) fn key(&self) -> LocationKey<'_> {
        (self.order, &self.position)
    }
}

impl std::fmt::Display for SourceLocation {
    /// `FILE:LINE:COL`
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.position {
            Position::At { line, column } => write!(f, "{}:{line}:{column}", self.file.display()),
            Position::Env(name) => f.write_str(name),
        }
    }
}
