//! Tells whether a hash slot that migrates within a Redis Cluster has arrived with all its keys.
//!
//! Redis moves a slot key by key, and does not record which keys have left. So the keys are all there only if
//! the move has ended on the same Redis process that was its target at the start.

use super::connection::Address;
use super::error::CallError;
use super::server_info::ServerInfo;
use std::time::Duration;
use tokio::time::Instant;

/// The reason for data loss if a slot's migration has ended on its source.
pub(super) const MIGRATION_BROKEN_OFF: &str =
    "the move of a slot has broken off, and may have taken keys with it";
const TARGET_REPLACED: &str = "a slot's new master has restarted or was replaced while its keys were moving";
/// Redis counts its uptime in whole seconds.
const UPTIME_ERROR: Duration = Duration::from_secs(1);

/// A migration, now under way, of one of the hash slots that hold the buckets.
pub(super) struct Migration {
    source: ServerInfo,
    noticed_at: Instant,
    /// The target's host and port, as the source first named them. The host is empty if the source does not
    /// know it.
    target: Option<(String, u16)>,
}

impl Migration {
    pub(super) fn away_from(source: ServerInfo) -> Self {
        Self { source, noticed_at: Instant::now(), target: None }
    }

    pub(super) fn knows_target(&self) -> bool {
        self.target.is_some()
    }

    /// Reads the target from the source's refusal `ASK SLOT HOST:PORT`.
    pub(super) fn note_target(&mut self, refusal: &CallError) {
        let CallError::Refused(why) = refusal else { return };
        let target = why.strip_prefix("ASK ").and_then(|rest| rest.split(' ').nth(1)?.rsplit_once(':'));
        let target = target.and_then(|(host, port)| Some((host.replace('?', ""), port.parse().ok()?)));
        self.target = self.target.take().or(target);
    }

    /// Why the slot may lack keys on the `server` that has it now. `None` if it has all.
    pub(super) fn why_incomplete(&self, server: &ServerInfo, address: &Address) -> Option<&'static str> {
        if server.descends_from(&self.source) {
            return Some(MIGRATION_BROKEN_OFF);
        }
        let has_restarted = server.uptime.is_some_and(|up| up < self.noticed_at.elapsed() + UPTIME_ERROR);
        let is_another = matches!((&self.target, address), (Some((host, port)), Address::Tcp(own_host, own_port))
            if port != own_port || !host.is_empty() && host != own_host);
        (has_restarted || is_another).then_some(TARGET_REPLACED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(id: char, uptime: u64) -> ServerInfo {
        let id = id.to_string().repeat(40);
        ServerInfo::parse(&format!("run_id:{id}\r\nmaster_replid:{id}\r\nuptime_in_seconds:{uptime}\r\n"))
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_target_has_all_keys_and_only_without_a_restart() {
        let mut migration = Migration::away_from(server('a', 900));
        for why in ["TRYAGAIN Multiple keys request", "ASK 645 ::1:7001", "ASK 645 ::1:7002"] {
            migration.note_target(&CallError::Refused(why.to_owned()));
        }
        tokio::time::advance(Duration::from_secs(10)).await;
        let why_incomplete = |id, uptime, port| {
            migration.why_incomplete(&server(id, uptime), &Address::Tcp("::1".into(), port))
        };
        assert_eq!(why_incomplete('b', 11, 7001), None);
        assert_eq!(why_incomplete('b', 10, 7001), Some(TARGET_REPLACED));
        assert_eq!(why_incomplete('c', 900, 7002), Some(TARGET_REPLACED));
        assert_eq!(why_incomplete('a', 910, 7000), Some(MIGRATION_BROKEN_OFF));
    }
}
