//! Presents a history and its verdicts as one self-contained HTML file, or as a few lines for a terminal.

mod chart;
pub mod customers;
mod data;
mod escape;
mod lanes;
mod limit_charts;
mod page;
pub mod prices;
pub mod ready;
mod series;
pub mod soak;
mod text;

pub use text::{failure, text};

use crate::invariants::Judgement;
use crate::oracle::History;
use anyhow::Context;
use std::fs;
use std::path::Path;

/// Renders the report. It loads no other resource, and embeds the history as JSON.
#[must_use]
pub fn html(history: &History, judged: &[Judgement]) -> String {
    page::page(history, judged)
}

/// Writes the report to `page`.
pub fn write(history: &History, judged: &[Judgement], page: &Path) -> anyhow::Result<()> {
    fs::write(page, html(history, judged)).with_context(|| format!("cannot write {}", page.display()))
}

#[cfg(test)]
mod tests;
