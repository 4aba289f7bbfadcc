//! Reads the keys that tell a region's daemons apart: `role`, `name`, `workers` and `admin_url`.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* serves callers from the
//! member's Redis. A *standby* takes the leases while the member is down.

use crate::decode::{self, Mapping, ValueError, choice};
use crate::error::{Diagnostics, excerpt};
use crate::settings::{Role, StoreConfig};

const WORKERS_MAX: usize = 1_024;
const TEXT_BYTES_MAX: usize = 253;

pub(super) fn read(top: &Mapping<'_>, errors: &mut Diagnostics) -> Option<Role> {
    let roles = [("member", Role::Member), ("replica", Role::Replica), ("standby", Role::Standby)];
    top.read_or("role", Role::Member, errors, |text| choice(text, &roles))
}

/// Checks that a replica's store is Redis, its only link to its member.
pub(super) fn check_store(top: &Mapping<'_>, store: Option<&StoreConfig>, errors: &mut Diagnostics) {
    if store == Some(&StoreConfig::Embedded) {
        let position = top.key_position("store").unwrap_or(top.position());
        let problem = "`store` is embedded, which a replica cannot share with its member";
        errors.push(position, problem, "give both the same `store.redis`");
    }
}

/// Checks that a standby's store is one that it can take over: its member's Redis.
pub(super) fn check_standby(top: &Mapping<'_>, store: Option<&StoreConfig>, errors: &mut Diagnostics) {
    if matches!(store, Some(StoreConfig::Embedded | StoreConfig::None)) {
        let position = top.key_position("role").unwrap_or(top.position());
        errors.push(
            position,
            "a standby has no Redis to take over",
            "give it the member's `region` and `store.redis`",
        );
    }
}

pub(super) fn name(top: &Mapping<'_>, errors: &mut Diagnostics) -> Option<Option<String>> {
    top.read_or("name", None, errors, |text| {
        decode::plain(text, TEXT_BYTES_MAX).map(|name| Some(name.into()))
    })
}

pub(super) fn workers(top: &Mapping<'_>, errors: &mut Diagnostics) -> Option<Option<usize>> {
    top.read_or("workers", None, errors, |text| match text.parse() {
        Ok(workers @ 1..=WORKERS_MAX) => Ok(Some(workers)),
        _ => Err(ValueError::new(
            format!("is {}", excerpt(text)),
            format!("write a number from 1 to {WORKERS_MAX}"),
        )),
    })
}

pub(super) fn admin_url(top: &Mapping<'_>, errors: &mut Diagnostics) -> Option<Option<String>> {
    top.read_or("admin_url", None, errors, |text| {
        let is_plain =
            |url: url::Url| matches!(url.scheme(), "http" | "https") && !url.authority().contains('@');
        if url::Url::parse(decode::plain(text, TEXT_BYTES_MAX)?).is_ok_and(is_plain) {
            return Ok(Some(text.to_owned()));
        }
        Err(ValueError::new(
            "is not an HTTP URL without credentials",
            "write one like `https://quorate.example:8083`",
        ))
    })
}
