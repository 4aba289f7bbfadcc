//! Redis' failovers, rollbacks and reshards.

use crate::cluster::masters;
use crate::cluster::scenario::{Maintenance, RestartWith};
use crate::cluster::testbed::{Site, Stores};
use anyhow::Context as _;
use quorate_wan::Direction;
use std::time::Duration;

const LAG: Duration = Duration::from_secs(1);

/// Returns when it is done.
pub async fn run(site: &Site, what: Maintenance) -> anyhow::Result<()> {
    if what == Maintenance::SentinelFailover {
        return site.sentinels.as_ref().context("it has no Sentinel")?.fail_over().await;
    }
    let Stores { main, replica, other_masters, is_resharded, .. } = &mut *site.stores.lock().await;
    if what == Maintenance::Reshard {
        let second = other_masters.first().context("it has no Redis Cluster")?;
        let (from, to) = if *is_resharded { (second, &*main) } else { (&*main, second) };
        *is_resharded = !*is_resharded;
        return masters::reshard(from, to).await;
    }
    if what == Maintenance::Rollback {
        main.kill();
        return main.restart(RestartWith::Saved).await;
    }
    let replica = replica.as_mut().context("its replica has been promoted already")?;
    if !other_masters.is_empty() {
        match what {
            Maintenance::Lag(_) => return masters::stall(replica).await,
            Maintenance::LaggingFailover => masters::take_over(main, replica).await?,
            _ => masters::fail_over(replica).await?,
        }
        std::mem::swap(main, replica);
        return Ok(());
    }
    let replication = site.replication.as_ref().context("there is no replica")?;
    if let Maintenance::Lag(lag) = what {
        replica.await_its_master().await?;
        replication.set_delay_one_way(Direction::FromTarget, lag);
        return Ok(());
    }
    if what == Maintenance::LaggingFailover {
        replication.partition();
        tokio::time::sleep(LAG).await;
        main.kill();
        replica.command(&["REPLICAOF", "NO", "ONE"]).await?;
        replication.reset();
        replication.heal();
        replication.set_delay_one_way(Direction::FromTarget, Duration::ZERO);
    } else {
        replica.await_its_master().await?;
        main.command(&["FAILOVER"]).await?;
        replica.await_answer(&["INFO", "replication"], "role:master").await?;
    }
    std::mem::swap(main, replica);
    // As a managed service does, the address now leads to the new primary, and its connections are closed.
    site.store_link.set_target(main.endpoint.address);
    site.store_link.reset();
    replication.set_target(main.endpoint.address);
    (main.master, replica.master) = (None, Some(replication.addr()));
    if what == Maintenance::LaggingFailover {
        return replica.restart(RestartWith::Empty).await;
    }
    replica.await_answer(&["INFO", "replication"], "master_failover_state:no-failover").await?;
    let [ip, port] = [replication.addr().ip().to_string(), replication.addr().port().to_string()];
    replica.command(&["REPLICAOF", &ip, &port]).await.map(drop)
}
