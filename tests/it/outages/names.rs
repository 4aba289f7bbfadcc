//! A resolver that takes five seconds for each name.

use crate::stores::Shards;
use crate::support::cluster::REGIONS;
use crate::support::daemon::{Daemon, Settings};
use crate::support::free_address;
use crate::support::redis::Redis;
use crate::support::sentinel::Watched;
use crate::support::tools::{root, run};
use crate::trouble::observe::{POLICIES, healthy};
use std::process::Command;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_reach_each_other_and_every_kind_of_redis() {
    let folder = tempfile::tempdir().expect("a folder");
    let (source, library) = (root().join("tests/it/outages/slow_names.c"), folder.path().join("names.so"));
    run(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).arg("-ldl"));
    let (single, watched, shards) = tokio::join!(Redis::start(), Watched::start(), Shards::start());
    let (stores, peers) = ([single.url(), watched.url(), shards.url()], REGIONS.map(|_| free_address()));
    let url = |region: usize| format!("http://localhost:{}", peers[region].port());
    let mut daemons = [0, 1, 2].map(|region| {
        Daemon::down(Settings {
            region: REGIONS[region].to_owned(),
            regions: (0..3).map(|other| (REGIONS[other].to_owned(), url(other))).collect(),
            env: vec![("LD_PRELOAD".to_owned(), library.display().to_string())],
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
