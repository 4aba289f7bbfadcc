//! Names that are slow to look up, or whose first address is silent.

use crate::stores::Shards;
use crate::support::cluster::REGIONS;
use crate::support::daemon::{Daemon, Settings};
use crate::support::free_address;
use crate::support::redis::Redis;
use crate::support::sentinel::Watched;
use crate::support::tools::{root, run};
use crate::trouble::observe::{POLICIES, healthy};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

/// Compiles a resolver into `folder`, and returns the environment that gives it to a daemon.
fn preload(source: &str, folder: &Path) -> Vec<(String, String)> {
    let (source, library) = (root().join("tests/it/outages").join(source), folder.join("names.so"));
    run(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).arg("-ldl"));
    vec![("LD_PRELOAD".to_owned(), library.display().to_string())]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn regions_reach_each_other_and_every_kind_of_redis() {
    let folder = tempfile::tempdir().expect("a folder");
    let env = preload("slow_names.c", folder.path());
    let (single, watched, shards) = tokio::join!(Redis::start(), Watched::start(), Shards::start());
    let (stores, peers) = ([single.url(), watched.url(), shards.url()], REGIONS.map(|_| free_address()));
    let url = |region: usize| format!("http://localhost:{}", peers[region].port());
    let mut daemons = [0, 1, 2].map(|region| {
        Daemon::down(Settings {
            region: REGIONS[region].to_owned(),
            regions: (0..3).map(|other| (REGIONS[other].to_owned(), url(other))).collect(),
            env: env.clone(),
            peer: peers[region],
            ..Settings::alone(&stores[region].replace("127.0.0.1", "localhost"), POLICIES)
        })
    });
    daemons.iter_mut().for_each(Daemon::spawn);
    for daemon in &mut daemons {
        daemon.ready().await;
        healthy(daemon).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn every_kind_of_redis_is_reached_by_a_name_whose_first_address_is_silent() {
    let folder = tempfile::tempdir().expect("a folder");
    let env = preload("silent_address.c", folder.path());
    let (single, watched, shards) = tokio::join!(Redis::start(), Watched::start(), Shards::start());
    let reach = async |url: String| {
        let ports = url.split("127.0.0.1:").skip(1).filter_map(|rest| rest.split([',', '?', '/']).next());
        let listen =
            |port| TcpListener::bind(format!("127.0.0.2:{port}")).expect("a listener that never answers");
        let _silent: Vec<_> = ports.map(listen).collect();
        let settings = Settings::alone(&url.replace("127.0.0.1", "redis.test"), POLICIES);
        healthy(&Daemon::start(Settings { env: env.clone(), ..settings }).await).await;
    };
    tokio::join!(reach(single.url()), reach(watched.url()), reach(shards.url()));
}
