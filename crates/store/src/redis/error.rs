//! Classifies the errors of Redis and its connections by their effect on a call.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis. fred is the Redis client library.

use crate::StoreError;
use fred::error::{Error, ErrorKind};
use std::time::Duration;

/// Why a call to Redis failed. Except after [`Self::Unknown`], it changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CallError {
    /// The server refused the call. The connection remains usable.
    Refused(String),
    /// The server is not a usable primary.
    NotPrimary(String),
    /// Sentinel or the Cluster names another primary, although this server may still be serving.
    Replaced,
    /// Another daemon has taken the buckets over, or they are gone.
    Fenced,
    /// The daemon counts the data as lost.
    Lost(String),
    /// A replica cannot use the data until the region's member has claimed it. The text says what is missing.
    AwaitsMember(&'static str),
    /// The server has lost a write that it had acknowledged, as after a failover.
    LacksCalls,
    /// The server has already run a call with this sequence number.
    Repeated,
    /// A replica has used a version (edition) of the policies that is not in force, or the member has
    /// published one older than the stored one.
    EditionRefused,
    /// The replica may not write yet: the member is resending lost calls, or has not admitted the replica.
    ReplicaBlocked,
    /// The server's clock was outside the time range in which the call may run: the call was late, or the
    /// clock stepped.
    Clock,
    /// The connection broke, or the answer was late or malformed. The call may have taken effect.
    Unknown(String),
}

impl CallError {
    /// The error for a call on a server that the daemon no longer uses.
    pub(super) fn server_left() -> Self {
        Self::Refused("the daemon has left this server".to_owned())
    }

    /// The error for an answer from a server that the daemon has stopped using. The next server may lack the
    /// call's writes.
    pub(super) fn answered_too_late() -> Self {
        Self::Unknown("it has answered after the daemon had left it".to_owned())
    }

    pub(super) fn no_answer(within: Duration) -> Self {
        Self::Unknown(format!("no answer within {within:?}"))
    }

    pub(super) fn to_store_error(&self) -> StoreError {
        match self {
            Self::Fenced => StoreError::Fenced,
            Self::Unknown(_) => StoreError::Unknown,
            _ => StoreError::Unavailable,
        }
    }

    /// Whether Redis Cluster refused the call because its slot is on the way to another server.
    pub(super) fn is_migration(&self) -> bool {
        matches!(self, Self::Refused(why) if why.starts_with("ASK ") || why.starts_with("TRYAGAIN "))
    }

    /// Whether the connection must be replaced.
    pub(super) fn ends_connection(&self) -> bool {
        matches!(self, Self::Fenced | Self::Unknown(_)) || self.doubts_server()
    }

    /// Whether the error suggests that this server is not the primary with all answered calls.
    pub(super) fn doubts_server(&self) -> bool {
        matches!(self, Self::NotPrimary(_) | Self::Replaced | Self::LacksCalls | Self::Repeated)
    }
}

impl std::fmt::Display for CallError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Refused(why) if why.starts_with("OOM ") => f.write_str("Redis is full (OOM); raise its `maxmemory`"),
            Self::Refused(why) if self.is_migration() => write!(f, "its slot is moving to another master ({why})"),
            Self::Refused(why) => write!(f, "Redis refuses: {why}"),
            Self::NotPrimary(why) => write!(f, "this Redis is not a usable primary: {why}"),
            Self::Fenced => f.write_str("the data is gone, or another daemon has taken over (in a cluster, all but one daemon of a region need `role: replica`)"),
            Self::AwaitsMember(why) => write!(f, "waiting for the region's member: {why}"),
            Self::LacksCalls | Self::Repeated => f.write_str("Redis lacks calls that it has answered"),
            Self::ReplicaBlocked => f.write_str("waiting for the region's member: it is checking that Redis has all calls"),
            Self::EditionRefused => f.write_str("Redis refuses: these terms are not in force"),
            Self::Lost(why) => write!(f, "its data counts as lost: {why}"),
            Self::Replaced => f.write_str("another server is the primary"),
            Self::Clock => f.write_str("the call reached Redis too late, or Redis' clock has stepped"),
            Self::Unknown(why) => write!(f, "the connection to Redis failed: {why}"),
        }
    }
}

/// Tells Redis' error replies from fred's own errors: only replies begin with an uppercase word (RESP,
/// "Simple errors").
pub(super) fn classify(error: &Error) -> CallError {
    let details = command_error(error.details());
    let word = details.split([' ', ':']).next().unwrap_or_default();
    let is_reply = !word.is_empty() && word.bytes().all(|b| b.is_ascii_uppercase());
    let local =
        matches!(error.kind(), ErrorKind::IO | ErrorKind::Canceled | ErrorKind::Timeout | ErrorKind::Routing);
    if *error.kind() == ErrorKind::Protocol {
        return CallError::Unknown(format!("the server does not speak Redis' protocol ({details})"));
    }
    if local || !is_reply {
        return CallError::Unknown(inner_message(details).to_owned());
    }
    match word {
        // MOVED: another server owns the slot.
        "READONLY" | "LOADING" | "MASTERDOWN" | "MOVED" => CallError::NotPrimary(details.to_owned()),
        _ => CallError::Refused(details.to_owned()),
    }
}

/// Whether the network failed, and neither Redis nor TLS, so that another address may work.
pub(super) fn is_unreached(error: &Error) -> bool {
    *error.kind() == ErrorKind::Timeout || error.details().starts_with("Os {")
}

/// Redis 6.2 wraps the error of a command in a script: `ERR Error running script (…): …: -READONLY …`.
fn command_error(details: &str) -> &str {
    let wrapped = details.strip_prefix("ERR Error running script").and_then(|rest| rest.split_once(": -"));
    wrapped.map_or(details, |(_, error)| error)
}

/// Extracts the message from fred's text for an OS error (`Os { code: …, message: "…" }`) or a TLS error
/// (`Custom { kind: …, error: … }`).
fn inner_message(details: &str) -> &str {
    let custom = details.strip_prefix("Custom {").and_then(|custom| custom.split_once("error: "));
    if let Some(error) = custom.and_then(|(_, error)| error.strip_suffix(" }")) {
        return error;
    }
    let message = details.strip_prefix("Os {").and_then(|os| os.split_once("message: \""));
    message.and_then(|(_, rest)| rest.split_once('"')).map_or(details, |(message, _)| message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_messages_of_os_and_tls_errors() {
        let refused = "Os { code: 111, kind: ConnectionRefused, message: \"Connection refused\" }";
        assert_eq!(inner_message(refused), "Connection refused");
        assert_eq!(inner_message("Connection closed."), "Connection closed.");
        assert_eq!(inner_message("Os { odd"), "Os { odd");
        let alert = "Custom { kind: InvalidData, error: AlertReceived(UnknownCA) }";
        assert_eq!(inner_message(alert), "AlertReceived(UnknownCA)");
    }

    #[test]
    fn only_an_error_reply_is_proof_that_nothing_happened() {
        let error = |kind, details: &'static str| classify(&Error::new(kind, details));
        assert!(matches!(error(ErrorKind::Unknown, "READONLY You can't write"), CallError::NotPrimary(_)));
        let wrapped =
            "ERR Error running script (call to f_1): @user_script:9: @user_script: 9: -READONLY You";
        assert!(matches!(error(ErrorKind::Unknown, wrapped), CallError::NotPrimary(_)));
        assert!(matches!(error(ErrorKind::Unknown, "OOM command not allowed"), CallError::Refused(_)));
        assert!(matches!(error(ErrorKind::Auth, "NOAUTH Authentication required."), CallError::Refused(_)));
        assert_eq!(error(ErrorKind::IO, "Connection closed.").to_store_error(), StoreError::Unknown);
        assert_eq!(error(ErrorKind::Canceled, "Canceled.").to_store_error(), StoreError::Unknown);
        assert_eq!(
            error(ErrorKind::Unknown, "Failed to send command to router.").to_store_error(),
            StoreError::Unknown
        );
        assert_eq!(error(ErrorKind::Unknown, "").to_store_error(), StoreError::Unknown);
    }
}
