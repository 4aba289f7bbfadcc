//! A private Redis server for each test, and ways to wait for its store.

pub use crate::suite::support::*;

use fred::prelude::*;
use fred::types::CustomCommand;
use quorate_store::redis::{PlacementRule, RedisConfig, RedisStore};
use quorate_store::{Session, SessionState, Store, StoreError};
use quorate_testing::ports::{free_address, free_ports};
use quorate_testing::process::Process;
use quorate_testing::step_clock::StepClock;
use quorate_testing::{HANG, eventually, untimed};
use rustix::process::Signal;
use std::process::Command;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// The longest timeout that the store accepts, so that a slow machine does not change any answer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A redis-server on a free port, with its own folder; stopped when dropped.
pub struct Redis {
    process: Option<Process>,
    pub dir: tempfile::TempDir,
    pub port: u16,
    /// What [`Self::run`] starts.
    pub program: String,
    args: Vec<String>,
    clock: Option<StepClock>,
}

impl Redis {
    pub async fn start(args: &[&str]) -> Self {
        let mut redis = Self { args: args.iter().map(ToString::to_string).collect(), ..Self::absent() };
        redis.run().await;
        redis
    }

    /// Starts a server whose [clock](Self::clock) can be shifted or stopped.
    pub async fn start_with_movable_clock() -> Self {
        let mut redis = Self::absent();
        redis.clock = Some(StepClock::new(redis.dir.path()));
        redis.run().await;
        redis
    }

    /// Picks a port without starting a server.
    pub fn absent() -> Self {
        Self {
            process: None,
            dir: tempfile::tempdir().unwrap(),
            port: free_ports(2),
            program: "redis-server".to_owned(),
            args: Vec::new(),
            clock: None,
        }
    }

    /// Where it listens as a node of a Redis Cluster. An outgoing connection could occupy the default port.
    pub fn bus_port(&self) -> u16 {
        self.port + 1
    }

    /// Starts or restarts the server, and waits until it answers.
    pub async fn run(&mut self) {
        self.spawn(&[]);
        until("redis-server answers", || self.answers()).await;
    }

    /// Starts the server with additional arguments, without waiting.
    pub fn spawn(&mut self, more: &[&str]) {
        let mut command = Command::new(&self.program);
        command
            .args(["--port", &self.port.to_string(), "--save", "", "--bind", "127.0.0.1"])
            .args(&self.args)
            .args(more)
            .current_dir(self.dir.path());
        if command.get_args().any(|arg| arg == "--cluster-enabled") {
            command.args(["--cluster-port", &self.bus_port().to_string()]);
        }
        if let Some(clock) = &self.clock {
            clock.preload(&mut command);
        }
        self.process = Some(Process::start("redis", self.dir.path(), &mut command));
    }

    pub fn clock(&self) -> &StepClock {
        self.clock.as_ref().expect("it has started with a movable clock")
    }

    async fn answers(&self) -> bool {
        let client = self.client();
        if client.init().await.is_err() {
            return false;
        }
        let pong: Result<String, _> = client.ping(None).await;
        pong.is_ok_and(|pong| pong == "PONG") && client.quit().await.is_ok()
    }

    fn client(&self) -> Client {
        let password = self.args.iter().position(|a| a == "--requirepass").map(|i| self.args[i + 1].clone());
        let server = ServerConfig::new_centralized("127.0.0.1", self.port);
        Client::new(Config { server, password, ..Config::default() }, None, None, None)
    }

    /// A new client, independent of the store.
    pub async fn admin(&self) -> Client {
        let client = self.client();
        client.init().await.unwrap();
        client
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    pub fn freeze(&self) {
        self.process.as_ref().unwrap().signal(Signal::STOP);
    }

    pub fn thaw(&self) {
        self.process.as_ref().unwrap().signal(Signal::CONT);
    }

    pub fn config(&self) -> RedisConfig {
        RedisConfig {
            url: format!("redis://127.0.0.1:{}", self.port),
            url_source: None,
            tls: None,
            timeout: TIMEOUT,
            cluster: "prod".to_owned(),
            region: "us-east".to_owned(),
            placement: PlacementRule::default(),
        }
    }

    /// Reaches the server through the Unix socket `name` in its folder.
    pub fn config_by_socket(&self, name: &str) -> RedisConfig {
        RedisConfig { url: format!("redis+unix://{}", self.dir.path().join(name).display()), ..self.config() }
    }

    pub fn store(&self) -> RedisStore {
        RedisStore::connect(&self.config()).unwrap()
    }
}

pub fn free_port() -> u16 {
    free_address().port()
}

/// Runs a command by its name.
pub async fn command<R: FromValue>(client: &Client, name: &'static str, args: &[&str]) -> R {
    try_command(client, name, args).await.unwrap()
}

/// Like [`command`], but returns errors.
pub async fn try_command<R: FromValue>(client: &Client, name: &'static str, args: &[&str]) -> FredResult<R> {
    let args: Vec<Value> = args.iter().map(|a| Value::from(*a)).collect();
    client.custom(CustomCommand::new_static(name, None::<u16>, false), args).await
}

/// Runs a command on a new connection. Returns `None` on any error, since Sentinel may disconnect clients at
/// any moment.
pub async fn command_once<R: FromValue>(server: &Redis, name: &'static str, args: &[&str]) -> Option<R> {
    let client = server.client();
    client.init().await.ok()?;
    // fred never answers a command that it gets just as the connection closes.
    timeout(TIMEOUT, try_command(&client, name, args)).await.ok()?.ok()
}

/// Connects a store and marks it full.
pub async fn full_store(config: &RedisConfig) -> (RedisStore, Session) {
    let store = RedisStore::connect(config).unwrap();
    let session = session(&store, None).await;
    retry(|| store.mark_full(session)).await;
    (store, session)
}

/// Repeats a `call` until the store answers.
pub async fn retry<T, F: Future<Output = Result<T, StoreError>>>(mut call: impl FnMut() -> F) -> T {
    eventually("the store answers", HANG, || {
        let answer = call();
        async { answer.await.map_err(|error| error.to_string()) }
    })
    .await
}

/// Retries [`spend`] until the store answers.
pub async fn spend_retrying(store: &impl Store, b: TestBucket, cost: i64) -> (bool, i64) {
    retry(|| spend(store, b, cost)).await
}

/// Waits until health reports no fault. A stall of a second counts as one.
pub async fn healthy(store: &RedisStore) {
    until("the store is healthy", || async { store.health().down.is_none() }).await;
}

/// How long a replica that stops waits for Redis and its member.
pub const CLOSE_WITHIN: Duration = Duration::from_secs(8);

/// Closes the store, and gives its last calls all the time that they need.
pub async fn close(store: &RedisStore) {
    untimed(store.close(CLOSE_WITHIN)).await;
}

/// How often a server has run scripts by their digests.
pub async fn script_calls(admin: &Client) -> u64 {
    let stats: String = command(admin, "INFO", &["commandstats"]).await;
    let calls = stats.lines().find_map(|line| line.strip_prefix("cmdstat_evalsha:calls="));
    calls.map_or(0, |calls| calls.split(',').next().unwrap().parse().unwrap())
}

/// Waits for a session other than `not`.
pub async fn session(store: &RedisStore, not: Option<Session>) -> Session {
    let mut states = store.session();
    let other = |state: &SessionState| state.session().is_some_and(|s| Some(s) != not);
    match timeout(HANG, states.wait_for(other)).await {
        Ok(state) => state.unwrap().session().unwrap(),
        Err(_) => panic!("no session in time: {:?}", store.health()),
    }
}

/// Waits until the store has lost its connection or its session, however briefly.
pub async fn changed(states: &mut watch::Receiver<SessionState>) {
    timeout(HANG, states.changed()).await.expect("a change in time").unwrap();
}

/// Waits until the store is detached, and returns the reason.
pub async fn detached(store: &RedisStore) -> String {
    let mut states = store.session();
    let gone = |state: &SessionState| state.session().is_none();
    match timeout(HANG, states.wait_for(gone)).await.expect("detached in time").unwrap().clone() {
        SessionState::Detached { why } => why,
        SessionState::Attached(session) => panic!("{session:?}"),
    }
}

/// A worker handle that is connected to every shard. A charge sent before its shard's first connection
/// would not be rolled back.
pub async fn worker(store: &RedisStore) -> RedisStore {
    let worker = store.worker();
    for shard in 0..12 {
        let mut probe = bucket(254, 0, 1);
        probe.id.0[0] = shard;
        spend_retrying(&worker, probe, 0).await;
    }
    worker
}
