//! The operations that a charge can perform on a *counted* limit: a sliding window, a sliding log, or a limit
//! on permits (concurrency slots).

use crate::amount::Micros;

/// The unguessable id of the permits that a caller acquired in one request.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct PermitId(pub [u8; 16]);

/// The operation that a charge performs on a counted limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum CountAction {
    /// Counts the cost. A negative cost refunds the newest usage. For permits, it only checks availability.
    #[default]
    Count,
    /// Acquires permits under this id.
    Acquire(PermitId),
    /// Extends the permits with this id by another lifetime.
    Renew(PermitId),
    /// Releases the permits with this id.
    Release(PermitId),
    /// Forgets `cost` of the usage, even if it is not refundable. For permits, it forgets all of them. Must
    /// be the only charge of its request.
    Forget,
    /// Records permits that a holder already has, for this lifetime and without checking the limit. With a
    /// lifetime of zero they last as long as newly acquired ones.
    Reinstate(PermitId, Micros),
}

impl CountAction {
    /// The action's number in the Lua scripts, and its permit id.
    #[must_use]
    pub const fn script_args(&self) -> (u8, Option<&PermitId>) {
        match self {
            Self::Count => (0, None),
            Self::Acquire(id) => (1, Some(id)),
            Self::Renew(id) => (2, Some(id)),
            Self::Release(id) => (3, Some(id)),
            Self::Forget => (4, None),
            Self::Reinstate(id, _) => (5, Some(id)),
        }
    }
}
