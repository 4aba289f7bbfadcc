//! The admin API's JSON type for a pending change of how a quota is divided among the regions. A new mode,
//! reserve or set of weights takes effect only with a later window.

use super::rfc3339;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A quota whose running window keeps its former mode, reserve or weights.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LayoutChangeState {
    /// The policy's name.
    pub policy: String,
    /// The running window's mode.
    pub mode: String,
    /// When the first calendar window with the new shares begins, in milliseconds since the Unix epoch.
    pub from_ms: u64,
    /// The regions that must acknowledge the change before that.
    pub waits_for: Vec<String>,
}

impl std::fmt::Display for LayoutChangeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self { policy, mode, waits_for, .. }, from) = (self, rfc3339(self.from_ms));
        write!(
            f,
            "`{policy}` stays {mode} with its former shares until its window ends; the new ones hold from {from}"
        )?;
        if waits_for.is_empty() {
            Ok(())
        } else {
            write!(f, ", once acknowledged by {}", waits_for.join(", "))
        }
    }
}
