//! Configures a daemon from the environment of envoyproxy/ratelimit's container.
//!
//! `keys` fills the keys of `region.yaml` that the operator's region file and `QUORATE_` variables leave
//! unset. `options` reads the variables that have no key, and `others` those that are refused or have no
//! effect.

mod keys;
mod options;
mod others;
mod variables;

use super::error::{ConfigError, Diagnostics};
use super::settings::Config;
use super::{env, file, region, yaml};
use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use variables::Variables;

/// Returns the settings, and a line for each variable that is set but not used.
///
/// # Errors
/// The file is unreadable, or it or a variable is invalid or unsupported.
pub fn load(
    file: Option<&Path>,
    environment: &[(OsString, OsString)],
) -> Result<(Config, Vec<String>), ConfigError> {
    let text = file.map(file::read).transpose()?.unwrap_or_else(|| "{}".to_owned());
    let file = file.unwrap_or(Path::new("environment"));
    let mut root = yaml::parse(file, &text).map_err(ConfigError::Invalid)?;
    let mut errors = Diagnostics::new(file);
    env::apply(&mut root, environment, &mut errors);
    let mut variables = Variables::new(environment, root, errors);
    let options = options::read(&mut variables);
    keys::fill(&mut variables, options.standalone);
    others::check(&mut variables);
    let Variables { root, errors, notes, .. } = variables;
    let config = region::read(file, &root, errors).map_err(ConfigError::Invalid)?;
    Ok((Config { ratelimit: Some(Arc::new(options)), ..config }, notes))
}
