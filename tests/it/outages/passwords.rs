//! A password in `store.redis.url_file` that is rotated while daemons run.

use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{HANG, eventually, hold};
use crate::trouble::observe::logs;

const POLICIES: &str =
    "policies: [{ name: p, domain: p, match: [{ key: k }], limit: { rate: 1/d, burst: 100 }, mode: split }]";
const REFUSED: &str = "Redis refuses the new login";

/// Breaks all connections, and waits until each daemon decides again with the bucket that it had.
async fn reconnect(redis: &Redis, daemons: &[Daemon]) {
    assert_ne!(redis.cli(&["CLIENT", "KILL", "USER", "app"]).await, "0");
    for daemon in daemons {
        eventually("it is back", HANG, || async {
            let ready = daemon.admin().get("/readyz").await?;
            hold(ready.status == 200, || ready.text)?;
            let answer = daemon.api().check("p", &[("k", "7")], 0).await;
            hold(answer.reason() == "ok" && answer.remaining() == 90, || answer.text)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_new_connection_reads_the_password() {
    let (redis, folder) = (Redis::start().await, tempfile::tempdir().expect("a folder"));
    let file = folder.path().join("url");
    let write = |text: &str| std::fs::write(&file, text).expect("the file is written");
    let rotate = async |password: &str| {
        redis
            .cli(&["ACL", "SETUSER", "app", "resetpass", "on", &format!(">{password}"), "~*", "+@all"])
            .await;
        write(&format!("redis://app:{password}@{}\n", redis.address()));
    };
    rotate("first-secret").await;
    let env = vec![("QUORATE_STORE__REDIS__URL_FILE".to_owned(), file.display().to_string())];
    let member = Daemon::start(Settings { env, ..Settings::alone(&Redis::down().url(), POLICIES) }).await;
    let replica = Daemon::start(member.replica_settings()).await;
    assert_eq!(member.api().check("p", &[("k", "7")], 10).await.status, 200);
    let daemons = [member, replica];

    rotate("second-secret").await;
    reconnect(&redis, &daemons).await;

    // The last good password stays, and one for another server is not tried here.
    let elsewhere = format!("redis://app:third-secret@{}", Redis::down().address());
    for (text, warning) in [("app:half-a-secret", "url_file is ignored"), (&elsewhere, "restart the daemon")]
    {
        write(text);
        reconnect(&redis, &daemons).await;
        logs(&daemons[0], warning).await;
    }
    assert!(daemons.iter().all(|daemon| !daemon.log().contains("-secret")), "a password is in the log");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_that_expires_closes_no_connection() {
    let (redis, folder) = (Redis::start().await, tempfile::tempdir().expect("a folder"));
    let file = folder.path().join("url");
    let write = |user: &str| {
        let (url, next) =
            (format!("redis://{user}:{user}-secret@{}", redis.address()), file.with_extension("new"));
        std::fs::write(&next, url).and_then(|()| std::fs::rename(next, &file)).expect("the file is written");
    };
    let add = async |user: &str| {
        redis.cli(&["ACL", "SETUSER", user, "on", &format!(">{user}-secret"), "~*", "+@all"]).await
    };
    add("old").await;
    write("old");
    let env = vec![("QUORATE_STORE__REDIS__URL_FILE".to_owned(), file.display().to_string())];
    let member = Daemon::start(Settings { env, ..Settings::alone(&Redis::down().url(), POLICIES) }).await;
    let replica = Daemon::start(member.replica_settings()).await;
    assert_eq!(member.api().check("p", &[("k", "7")], 10).await.status, 200);

    // The file is ahead of Redis.
    write("new");
    logs(&member, REFUSED).await;
    logs(&replica, REFUSED).await;
    assert_eq!(replica.api().check("p", &[("k", "7")], 10).await.remaining(), 80);
    add("new").await;
    eventually("no connection has the old login", HANG, || async {
        let clients = redis.cli(&["CLIENT", "LIST"]).await;
        hold(!clients.contains("user=old"), || clients)
    })
    .await;
    redis.cli(&["ACL", "DELUSER", "old"]).await;
    for (daemon, left) in [(&member, 70), (&replica, 60)] {
        assert_eq!(daemon.api().check("p", &[("k", "7")], 10).await.remaining(), left);
        let log = daemon.log();
        assert!(
            log.matches(REFUSED).count() == 1 && !log.contains("detached") && !log.contains("-secret"),
            "{log}"
        );
    }
}
