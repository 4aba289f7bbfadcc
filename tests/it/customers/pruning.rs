//! `quorate customers import --prune`.

use super::erasure::run;
use super::fixture::{POLICIES, alone, put, spend, top_up, usage};
use crate::support::client::Api;
use crate::support::daemon::{Daemon, Settings};
use crate::support::redis::Redis;
use serde_json::json;

async fn prune(admin: &Api, text: &str, flags: &str) -> (i32, String) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    run(admin, format!("customers import {} --prune {flags}", file.path().display()).trim()).await
}

async fn names(admin: &Api) -> Vec<String> {
    let page = admin.get("/v1/customers?limit=10000").await.unwrap().json();
    page["customers"].as_array().unwrap().iter().map(|of| of["name"].as_str().unwrap().into()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_is_cut_short_removes_nobody_who_has_money() {
    let (_redis, daemon) = alone().await;
    let (admin, whole) = (daemon.admin(), "name,plan\nacme,\nbuyer,\nuser,\n");
    assert_eq!(prune(&admin, whole, "").await, (0, "3 added, 0 changed, 0 unchanged, 0 removed\n".into()));
    top_up(&admin, ("credit", "buyer"), 500, "order").await;
    spend(&daemon.api(), ("strict", "user"), 70).await;
    usage(&admin, ("strict", "user"), &[70]).await;

    let short = "name,plan\nacme,pro\n";
    for (text, flags, says) in [
        ("", "--yes", "the file is empty"),
        ("name,plan\n", "--max-at-stake 9000", "the file has no customers"),
        (short, "", "`credit` sets aside 500 of credit of 1 customer"),
        (short, "--yes --max-at-stake 569", "`strict` has 70 of usage of 1 customer"),
        (short, "--yes --max-removals 1", "this removes 2"),
    ] {
        let (code, said) = prune(&admin, text, flags).await;
        assert!(code == 1 && said.contains(says) && said.contains("nothing was changed"), "{flags}: {said}");
    }
    let (code, said) = prune(&admin, short, "--dry-run").await;
    assert!(
        code == 0 && said.starts_with("would remove buyer\nwould remove user\nmoney at stake: "),
        "{said}"
    );
    assert!(said.contains("0 added, 1 changed, 0 unchanged, 2 removed (a dry run)"), "{said}");
    let refusal = admin.post("/v1/customer-removals", &json!({ "names": ["buyer"] })).await.unwrap();
    assert!(refusal.status == 409 && refusal.text.contains("max_at_stake"), "{refusal:?}");
    assert_eq!(prune(&admin, whole, "").await.1, "0 added, 0 changed, 3 unchanged, 0 removed\n");
    let history = admin.get("/v1/customers/acme").await.unwrap().json()["history"].take();
    assert_eq!(history.as_array().unwrap().len(), 1, "{history}");

    let said = prune(&admin, short, "--max-at-stake 570").await.1;
    assert_eq!(
        (&*said, names(&admin).await),
        ("0 added, 1 changed, 0 unchanged, 2 removed\n", vec!["acme".into()])
    );
    prune(&admin, whole, "").await;
    spend(&daemon.api(), ("credit", "buyer"), 500).await;

    for (terms, says) in
        [(json!({ "plan": "pro" }), "`rate` lowers the limit"), (json!({ "suspended": true }), "suspension")]
    {
        put(&admin, "other", terms).await;
        let (code, said) = prune(&admin, whole, "--max-at-stake 99999").await;
        assert!(code == 1 && said.contains(says), "{said}");
    }
    assert_eq!(prune(&admin, "name\n", "--yes").await.1, "0 added, 0 changed, 0 unchanged, 4 removed\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redacted_names_are_recognized_in_a_file_of_several_batches() {
    let redis = Redis::start().await;
    let settings =
        Settings { more: "redact: [customer]\n".into(), ..Settings::alone(&redis.url(), POLICIES) };
    let daemon = Daemon::start(settings).await;
    let file = |count| (0..count).fold("name\n".to_owned(), |text, number| format!("{text}c{number}\n"));
    assert_eq!(prune(&daemon.admin(), &file(4_300), "").await.0, 0);
    let said = prune(&daemon.admin(), &file(2_100), "").await.1;
    assert_eq!(said, "0 added, 0 changed, 2100 unchanged, 2200 removed\n");
    let left = names(&daemon.admin()).await;
    assert!(left.len() == 2_100 && left[0].starts_with('#'), "{:?}", left.first());
}
