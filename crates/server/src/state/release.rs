//! Tells the first two releases apart, since both call themselves 0.1.0.

/// The version that 0.1.0 and 0.2.0 state.
pub const AMBIGUOUS_VERSION: &str = "0.1.0";

/// The release of a daemon that states this version, and is known to be newer than 0.1.0.
#[must_use]
pub fn release_after_first(stated: &str) -> &str {
    if stated == AMBIGUOUS_VERSION { "0.2.0" } else { stated }
}
