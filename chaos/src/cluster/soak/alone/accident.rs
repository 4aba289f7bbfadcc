//! What goes wrong with one region, and what that may cost.

use super::site::Site;
use crate::cluster::scenario::RestartWith;
use clap::ValueEnum;
use quorate_checks::rng::SimRng;
use quorate_quota::amount::Micros;
use rustix::process::Signal;
use tokio::time::sleep;

/// "A daemon" is the member or its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Accident {
    /// A daemon stops in order, and starts again
    DaemonRestart,
    /// Redis saves its data and stops, and starts again
    RedisRestart,
    /// The daemons stop in order, then Redis, and all start again
    Reboot,
    /// A daemon is killed while Redis is well
    DaemonKilled,
    /// A daemon is killed while Redis is frozen, or as it sends its backlog afterwards
    KilledInOutage,
    /// Redis is killed, and comes back empty or with its last dump
    RedisCrash,
    /// The daemons and Redis are killed
    AllCrash,
    /// The member starts with an empty folder first
    EmptyFolder,
    /// The member starts with an old copy of its folder first
    OldFolder,
    /// Another installation starts on the same Redis
    SecondInstallation,
    /// The daemons stop in order, and an older snapshot is restored
    Restore,
    /// The same after a kill, perhaps while Redis was frozen
    RestoreAfterKill,
}

impl Accident {
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    pub(super) fn restores(self) -> bool {
        matches!(self, Self::Restore | Self::RestoreAfterKill)
    }

    /// Whether a row may be short afterwards. Only a policy that `is_served` has a backlog.
    pub(super) fn may_lose(self, is_served: bool) -> bool {
        match self {
            Self::RedisCrash | Self::AllCrash => true,
            Self::KilledInOutage | Self::RestoreAfterKill => is_served,
            _ => is_served && self.starts_wrong_folder(),
        }
    }

    /// Such a member serves if Redis is slow to refuse it. Only then may a row be marked.
    pub(super) fn starts_wrong_folder(self) -> bool {
        matches!(self, Self::EmptyFolder | Self::OldFolder)
    }

    /// Returns what went wrong, if a wrong daemon was not refused.
    pub(super) async fn happen(self, site: &mut Site, rng: &SimRng) -> anyhow::Result<Option<String>> {
        let pause = |most: i64| sleep(rng.time(Micros::ZERO, Micros::millis(most)).to_duration());
        let (daemon, data) =
            (rng.index(site.daemons.len()), rng.pick(&[RestartWith::Kept, RestartWith::Empty]));
        let mut breach = None;
        match self {
            Self::DaemonRestart => site.daemons[daemon].stop().await?,
            Self::RedisRestart => {
                site.stop_redis().await?;
                pause(2_000).await;
                site.redis.restart(RestartWith::Kept).await?;
            }
            Self::Reboot => {
                site.stop_daemons().await?;
                site.stop_redis().await?;
                site.redis.restart(data).await?;
            }
            Self::DaemonKilled => site.daemons[daemon].kill(),
            Self::KilledInOutage => {
                site.freeze_redis().await?;
                pause(2_000).await;
                if rng.percent(50) {
                    site.daemons[daemon].kill();
                }
                site.redis.signal(Signal::CONT)?;
                pause(300).await;
                site.daemons[daemon].kill();
            }
            Self::RedisCrash | Self::AllCrash => {
                site.daemons.iter_mut().filter(|_| self == Self::AllCrash).for_each(|daemon| daemon.kill());
                site.redis.kill();
                pause(2_000).await;
                site.redis.restart(data).await?;
            }
            Self::EmptyFolder => {
                site.daemons[0].stop().await?;
                breach = site.try_folder(None).await?;
            }
            Self::OldFolder => {
                site.daemons[0].stop().await?;
                let copy = site.copy_folder().await?;
                site.ready().await?;
                site.register(&[format!("after-{}", rng.int(0, 1_000_000_000))]).await?;
                site.daemons[0].stop().await?;
                breach = site.try_folder(Some(&copy)).await?;
            }
            Self::SecondInstallation => breach = site.try_stranger().await?,
            Self::Restore | Self::RestoreAfterKill => {
                let snapshot = site.save().await?;
                pause(3_000).await;
                if self == Self::Restore {
                    site.stop_daemons().await?;
                } else {
                    if rng.percent(50) {
                        site.freeze_redis().await?;
                    }
                    site.daemons.iter_mut().for_each(|daemon| daemon.kill());
                    site.redis.signal(Signal::CONT)?;
                }
                site.restore(&snapshot).await?;
            }
        }
        Ok(breach)
    }
}
