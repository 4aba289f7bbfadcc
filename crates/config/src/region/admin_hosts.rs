//! Reads `admin_hosts`: the public names of the admin listener.

use crate::decode::{self, Mapping, ValueError};
use crate::error::{Diagnostics, excerpt};
use std::collections::BTreeSet;
use std::sync::Arc;

const NAME_BYTES_MAX: usize = 253;

pub(super) fn read(top: &Mapping<'_>, errors: &mut Diagnostics) -> Option<BTreeSet<Arc<str>>> {
    let Some(node) = top.get("admin_hosts") else { return Some(BTreeSet::new()) };
    let items = decode::items(node, "admin_hosts", errors)?;
    Some(items.iter().filter_map(|item| decode::read(item, "admin_hosts", errors, host_name)).collect())
}

fn host_name(text: &str) -> Result<Arc<str>, ValueError> {
    let name = decode::plain(text.trim_end_matches('.'), NAME_BYTES_MAX)?;
    if name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return Ok(name.to_ascii_lowercase().into());
    }
    let hint = "write a name such as `quorate.example.com`, without scheme, port or wildcard";
    Err(ValueError::new(format!("has {}, which is not a host name", excerpt(text)), hint))
}
