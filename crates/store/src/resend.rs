//! Resends the calls that a store has lost, as after a failover to a Redis replica that lagged. Nothing here
//! does I/O, so the daemon and the simulation run the same code.
//!
//! The *member* is the region's main daemon, which votes in Raft. A *replica* is a further daemon that uses
//! the same Redis.
//!
//! A daemon numbers its calls and keeps the last ones in its [`CallLog`]. The store keeps the numbers too, so
//! the daemon can tell which answered calls a server lacks. In a [`Recovery`] the member gathers the missing
//! calls of all daemons, and sends them again at their former store times. Each must then have the effect
//! that its first answer reported: see [`takes_for_resending`] and [`PrepareAgain`]. A daemon that stops
//! hands its [`CallJournal`] to a member. `docs/design/protocol.md` has the whole protocol.

mod again;
mod answers;
mod call_log;
mod journal;
mod recovery;

pub use again::{PrepareAgain, retry_valid_for, takes_for_resending};
pub use answers::{Answers, LastUsageTotal};
pub use call_log::{CallLog, Effect, Remembered, Resendable, SequenceNumber};
pub use journal::{CallJournal, MembershipChange, WaitingReplicas};
pub use recovery::{
    Deposit, LossReason, MembershipAnswer, MembershipStatus, Recovery, RecoveryOpenAnswer, RecoveryStep,
    Rejoin, RejoinStep, RemainingCalls, STANDBY,
};

use quorate_quota::amount::Micros;

/// The member removes a replica from the membership (the set of replicas that may write) once it has been
/// silent for this long.
pub const REPLICA_REMOVED_AFTER: Micros = Micros::seconds(5);
/// How long a recovery waits for a silent replica to hand over its calls. This outlasts a silent connection,
/// which is given up after 5 s.
pub const RECOVERY_MAX: Micros = Micros::seconds(8);
/// How long the store can be relied on to keep the sequence numbers of a replica that may no longer write:
/// half their TTL. After that, their absence does not prove that calls were lost.
pub const SEQUENCE_TTL: Micros = Micros::seconds(12 * 3_600);
