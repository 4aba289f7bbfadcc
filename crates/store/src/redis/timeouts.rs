//! Time limits that several modules of the Redis store rely on.

use quorate_quota::amount::Micros;
use std::time::Duration;

/// How long a request may wait to be sent. This ensures that a request under the old policies runs before the
/// region acknowledges a policy change.
pub(super) const QUEUE_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long a busy daemon may delay sending a call or reading its answer.
pub(super) const DAEMON_STALL_MAX: Duration = Duration::from_millis(500);
/// How long the daemon waits for an answer before it abandons the call, together with its connection.
pub(super) const ABANDON_AFTER: Duration = Duration::from_secs(5);

/// The timeout of calls that are not on the decision path. The lease loop's calls get the decision timeout if
/// that is longer.
pub(super) const BACKGROUND_TIMEOUT: Duration = Duration::from_millis(500);

/// The TTL of the meta key, which records who owns the buckets. Heartbeats renew it. A region that is down
/// for longer starts with empty data.
pub(super) const META_TTL: Micros = Micros::seconds(30 * 86_400);
