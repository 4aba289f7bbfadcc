//! The commands that errors suggest must work as they are printed.

use super::observe::*;
use crate::support::{eventually, hold};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn status_of_a_waiting_witness_prints_the_command_that_adds_it() {
    let (mut cluster, [leader, ..]) = cluster().await;
    let new = cluster.newcomer("tie").await;
    let (code, error) = command(&cluster.daemons[new], &["status"]).await;
    assert!(code == Some(2) && error.contains("start the daemon"), "{error}");

    let file = cluster.daemons[new].config_file();
    let mut config = crate::support::tools::yaml(&std::fs::read_to_string(&file).expect("region.yaml"));
    config["cluster"]["witnesses"] = serde_json::json!(["tie"]);
    config.as_object_mut().expect("a mapping").remove("store");
    config["listen"].as_object_mut().expect("listeners").retain(|key, _| key == "peer" || key == "admin");
    std::fs::write(&file, config.to_string()).expect("region.yaml");
    cluster.daemons[new].spawn();
    let witness = &cluster.daemons[new];
    let advice = eventually("status names the command", SOON, || async {
        let (_, error) = command(witness, &["status"]).await;
        hold(error.contains("run `quorate ") && !error.contains("--admin"), || error.clone())?;
        Ok(error.rsplit('`').nth(1).expect("a command").replace("URL", &witness.peer_url()))
    })
    .await;
    let args: Vec<&str> = advice.split(' ').skip(1).collect();
    let (code, output) = command(&cluster.daemons[leader], &args).await;
    assert!(code == Some(0) && output.contains("a witness"), "{advice}: {output}");

    let leader = &cluster.daemons[leader];
    assert_eq!(command(leader, &["region", "demote", "tie"]).await.0, Some(0));
    let (_, status) = command(leader, &["status"]).await;
    assert!(status.contains("`quorate region promote tie`"), "{status}");
}
