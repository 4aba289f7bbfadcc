//! Parses `region.yaml` and `policies.yaml` into validated types, or reports every error with its location
//! and a hint.
//!
//! [`yaml`] builds a tree, and [`mod@env`] applies overrides to it. [`region`] and [`policies`] then read the
//! tree with the helpers in [`decode`].

mod credit;
pub mod customers;
pub mod decode;
pub mod env;
pub mod envoy_ratelimit;
pub mod error;
mod faults;
mod file;
pub mod former_defaults;
mod gateway;
mod limits;
mod plans;
pub mod policies;
mod policy_set;
pub mod policy_tests;
pub mod print;
pub mod ratelimit_env;
pub mod region;
mod scope;
mod secrets;
mod settings;
mod sharing;
pub mod spreadsheet;
mod url;
pub mod warnings;
mod wording;
pub mod yaml;
mod zones;

pub use decode::ValueError;
pub use error::{ConfigError, Diagnostic, Diagnostics, Position};
pub use file::{NotText, decode_text, read, to_text};
pub use gateway::{Gateway, GatewaySource, RatelimitOptions, Xds, XdsTls};
pub use region::{load, peer};
pub use secrets::{Secret, admin_token, caller_tokens};
pub use settings::{
    AdminTls, AttributeSource, CallerAddress, CallerLimits, CallerTls, Cluster, Config, ForwardAuth,
    IPV6_PREFIX, LimitHeaders, Listen, LogFormat, Peer, PeerTls, Placement, REGIONS_MAX, Receipts,
    RedisConfig, RedisTls, ReplaceInstallation, Role, StoreConfig, Telemetry, Unmatched,
};
pub use url::{PeerUrl, RedisUrl};

use std::time::Duration;

/// The JSON Schema of a region file, in draft 7, which editors support.
pub const REGION_SCHEMA: &str = include_str!("schema/region.json");
/// The JSON Schema of a policy file.
pub const POLICIES_SCHEMA: &str = include_str!("schema/policies.json");
/// The JSON Schema of a file of policy tests.
pub const TESTS_SCHEMA: &str = include_str!("schema/tests.json");

/// Parses a command-line duration in the files' syntax (`20ms`, `10s`, `1m`).
///
/// # Errors
/// The text is not a duration between `min` and `max`. The message includes a hint.
pub fn duration(text: &str, min: Duration, max: Duration) -> Result<Duration, String> {
    decode::duration(text, min, max).map_err(|invalid| invalid.to_string())
}
