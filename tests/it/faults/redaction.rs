//! Redacted values stay out of all output and storage.

use super::fixture::region;
use crate::support::client::{Grpc, descriptor, rls_request};

#[tokio::test]
async fn a_redacted_value_never_leaks() {
    const SECRET: &str = "sk-live-51f0aa7c";
    let policies = "
policies:
  - { name: by-key, domain: api, match: [ { key: api_key } ], limit: { rate: 10/m, burst: 3 }, mode: strict }
";
    let (redis, mut daemon) = region(policies, "redact: [api_key]\n").await;
    for _ in 0..6 {
        let answer = daemon.api().check("api", &[("api_key", SECRET)], 1).await;
        assert!(!answer.text.contains(SECRET), "{}", answer.text);
    }
    let mut grpc = Grpc::connect(&daemon.grpc_url()).await;
    let answer =
        grpc.ask(rls_request("api", vec![descriptor(&[("api_key", SECRET)])])).await.expect("an answer");
    assert!(!format!("{answer:?}").contains(SECRET), "{answer:?}");
    // Invalid and unmatched requests must not leak the value either.
    daemon.api().check("nowhere", &[("api_key", SECRET)], 1).await;
    daemon.api().check("api", &[("api_key", SECRET)], 1 << 40).await;

    for page in ["/metrics", "/v1/state", "/readyz", &format!("/v1/buckets/by-key?api_key={SECRET}")] {
        let shown = daemon.admin().get(page).await.expect("an answer").text;
        assert!(!shown.contains(SECRET), "{page}: {shown}");
    }
    assert!(!daemon.log().contains(SECRET), "in the log");
    let holds = "for _, key in ipairs(redis.call('KEYS', '*')) do \
                   if string.find(key .. redis.call('DUMP', key), ARGV[1], 1, true) then return key end \
                 end return ''";
    assert!(!redis.keys().await.is_empty(), "there is something to look at");
    assert_eq!(redis.cli(&["EVAL", holds, "0", SECRET]).await, "", "in Redis");
    // A running daemon renames its temporary files.
    daemon.kill();
    for file in files_under(&daemon.data_dir()) {
        let bytes = std::fs::read(&file).expect("a file of the data folder");
        let found = bytes.windows(SECRET.len()).any(|window| window == SECRET.as_bytes());
        assert!(!found, "in {}", file.display());
    }
}

fn files_under(folder: &std::path::Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").path());
    entries.flat_map(|path| if path.is_dir() { files_under(&path) } else { vec![path] }).collect()
}
