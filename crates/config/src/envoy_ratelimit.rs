//! Converts envoyproxy/ratelimit configuration to policies. An *import* converts it once, into a policy file.
//! To *follow* it means to use it directly, and to convert it again whenever it changes.
//!
//! The keys, validation, matching and windows follow that project's `src/config/config_impl.go` and README at
//! commit f2fb157 (July 2026). Comments in this module call it "upstream".
//!
//! `read` parses the files into a descriptor tree. `convert` flattens the tree into limits that match the
//! same requests. `write` prints them as a policy file.
//!
//! `follow` makes policies from the same tree, which may also come from xDS `resources`. `defaults` completes
//! them.

mod convert;
mod defaults;
mod follow;
mod location;
mod manifests;
mod metadata;
mod misplaced;
mod read;
mod resources;
mod write;

pub use convert::Unsupported;
pub use defaults::Defaults;
pub use follow::{GatewayPolicies, from_files};
pub use location::SourceLocation;
pub use resources::from_resources;
pub use write::{GeneratedMode, LimitStyle, Style};

use super::error::Diagnostics;
use std::path::{Path, PathBuf};

/// The result of an import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Imported {
    /// The policy file.
    pub text: String,
    /// The number of policies in `text`.
    pub policies: usize,
    /// In file and line order.
    pub unsupported: Vec<Unsupported>,
    /// Warnings about settings that were converted as written, but are probably mistakes.
    pub warnings: Vec<String>,
}

/// Converts files, given as (name, text) in upstream's load order, to one policy file.
///
/// # Errors
/// One [`Diagnostics`] per file that upstream would reject, or that has a misplaced key which upstream would
/// ignore.
pub fn import(files: &[(PathBuf, String)], style: Style) -> Result<Imported, Vec<Diagnostics>> {
    let domains = read::read(files)?;
    let converted = convert::convert(&domains);
    let names: Vec<&Path> = files.iter().map(|(file, _)| file.as_path()).collect();
    let text = write::write(&names, &converted, style);
    let mut unsupported = converted.unsupported;
    unsupported.sort_by(|a, b| a.location.key().cmp(&b.location.key()));
    let warnings = domains.iter().flat_map(|domain| warnings(&domain.descriptors)).collect();
    Ok(Imported { text, policies: converted.limits.len(), unsupported, warnings })
}

fn warnings(descriptors: &[read::UpstreamDescriptor]) -> Vec<String> {
    let own_and_below =
        |d: &read::UpstreamDescriptor| d.warning().into_iter().chain(warnings(&d.descriptors));
    descriptors.iter().flat_map(own_and_below).collect()
}
