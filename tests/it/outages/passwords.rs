//! A password in `store.redis.url_file` that is rotated while daemons run.

use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use crate::support::{eventually, hold};
use crate::trouble::observe::{SOON, logs};

const POLICIES: &str =
    "policies: [{ name: p, domain: p, match: [{ key: k }], limit: { rate: 1/d, burst: 100 }, mode: split }]";

/// Breaks all connections, and waits until each daemon decides again with the bucket that it had.
async fn reconnect(redis: &Redis, daemons: &[Daemon]) {
    assert_ne!(redis.cli(&["CLIENT", "KILL", "USER", "app"]).await, "0");
    for daemon in daemons {
        eventually("it is back", SOON, || async {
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
