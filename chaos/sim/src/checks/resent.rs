//! F3: after a recovery, each bucket lacks as many tokens as on the old primary, and has the same lease.
//!
//! That holds only if no answer was lost, since nobody sends such a call again.

use crate::store::server::StoreServer;
use quorate_quota::amount::Tokens;

/// A thousandth of a token. A prepare step drops the refill below a millionth, and a resent one keeps it.
const ROUNDING: i64 = 1_000;

pub fn check(old: &StoreServer, new: &StoreServer) -> Option<String> {
    let now = new.now();
    old.stored_buckets().into_iter().find_map(|(id, shape)| {
        let [before, after] = [old, new].map(|server| server.lack_and_lease(id, shape, now));
        let rounding = Tokens(if shape.refills() { ROUNDING } else { 0 });
        let has_same_lack = (before.0 - rounding..=before.0 + rounding).contains(&after.0);
        (!has_same_lack || before.1 != after.1).then(|| {
            let [old, new] = [old, new].map(|server| server.describe(id));
            format!(
                "F3: a bucket's lack and lease {before:?} have become {after:?}\n  old: {old}\n  new: {new}"
            )
        })
    })
}
