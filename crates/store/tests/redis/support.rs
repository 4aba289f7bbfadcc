//! A private Redis server for each test, and shorthands for requests.

use fred::prelude::*;
use fred::types::CustomCommand;
use quorate_quota::amount::{Rate, Tokens};
use quorate_quota::bucket::{BucketId, DebtRule, Initial, ReserveShape};
use quorate_store::redis::{PlacementRule, RedisConfig, RedisStore};
use quorate_store::{
    Charge, ChargeOutcome, Session, SessionState, Store, StoreError, Take, TakeCharge, Taken,
};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// No test waits longer than this for anything.
pub const WAIT_MAX: Duration = Duration::from_secs(60);
/// The longest timeout that the store accepts, so that a slow machine does not change any answer.
const TIMEOUT: Duration = Duration::from_secs(10);
/// For tests that wait for a timeout, or for refill to start after a failover.
pub const FAILURE_TIMEOUT: Duration = Duration::from_millis(500);

/// A redis-server on a free port, with its own folder; stopped when dropped.
pub struct Redis {
    child: Option<Child>,
    pub dir: tempfile::TempDir,
    pub port: u16,
    /// What [`Self::run`] starts.
    pub program: String,
    args: Vec<String>,
    has_movable_clock: bool,
}

impl Redis {
    pub async fn start(args: &[&str]) -> Self {
        Self::launch(args, false).await
    }

    /// Starts a server whose clock [`Self::set_clock`] can move.
    pub async fn start_with_movable_clock() -> Self {
        Self::launch(&[], true).await
    }

    /// Picks a port without starting a server.
    pub fn absent() -> Self {
        let port = free_port();
        Self {
            child: None,
            dir: tempfile::tempdir().unwrap(),
            port,
            program: "redis-server".to_owned(),
            args: Vec::new(),
            has_movable_clock: false,
        }
    }

    async fn launch(args: &[&str], has_movable_clock: bool) -> Self {
        let mut redis = Self::absent();
        redis.args = args.iter().map(ToString::to_string).collect();
        redis.has_movable_clock = has_movable_clock;
        redis.run().await;
        redis
    }

    /// Starts or restarts the server, and waits until it answers.
    pub async fn run(&mut self) {
        self.spawn(&[]);
        let end = Instant::now() + WAIT_MAX;
        while !self.answers().await {
            assert!(Instant::now() < end, "redis-server does not answer");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Starts the server with additional arguments, without waiting.
    pub fn spawn(&mut self, more: &[&str]) {
        self.spawn_with_clock(more, 0);
    }

    /// The same with a movable clock that is this far ahead.
    pub fn spawn_with_clock(&mut self, more: &[&str], ahead_ms: i64) {
        let mut command = Command::new(&self.program);
        command
            .args(["--port", &self.port.to_string(), "--save", "", "--bind", "127.0.0.1"])
            .args(&self.args)
            .args(more)
            .current_dir(self.dir.path())
            .stdout(Stdio::null());
        if self.has_movable_clock {
            self.set_clock(ahead_ms);
            command.env("LD_PRELOAD", self.step_clock()).env("STEP_CLOCK", self.dir.path().join("clock"));
        }
        self.child = Some(command.spawn().expect("redis-server is needed for these tests"));
    }

    /// Sets how far the server's clock is ahead of the real one.
    pub fn set_clock(&self, ms: i64) {
        let path = self.dir.path().join("clock");
        let mut file =
            std::fs::OpenOptions::new().create(true).write(true).truncate(false).open(path).unwrap();
        file.write_all(&(ms * 1_000).to_ne_bytes()).unwrap();
    }

    /// Compiles the library that shifts the server's clock.
    fn step_clock(&self) -> PathBuf {
        let library = self.dir.path().join("step_clock.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../testing/src/step_clock.c");
        let built =
            Command::new("cc").args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(source).status();
        assert!(built.expect("a C compiler is needed for this test").success());
        library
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
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    pub fn signal(&self, name: &str) {
        let pid = self.child.as_ref().unwrap().id().to_string();
        assert!(Command::new("kill").args(["-s", name, &pid]).status().unwrap().success());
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

impl Drop for Redis {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A node of a Redis Cluster also listens 10,000 ports higher.
pub fn free_port() -> u16 {
    quorate_testing::ports::reserve(&[0, 10_000])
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
    store.mark_full(session).await.unwrap();
    (store, session)
}

/// Retries [`spend`] until the store answers.
pub async fn spend_retrying(store: &impl Store, b: TestBucket, cost: i64) -> (bool, i64) {
    let end = Instant::now() + WAIT_MAX;
    loop {
        if let Ok(answer) = spend(store, b, cost).await {
            return answer;
        }
        assert!(Instant::now() < end, "no answer in time");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Waits for a session other than `not`.
pub async fn session(store: &RedisStore, not: Option<Session>) -> Session {
    let mut states = store.session();
    let other = |state: &SessionState| state.session().is_some_and(|s| Some(s) != not);
    match timeout(WAIT_MAX, states.wait_for(other)).await {
        Ok(state) => state.unwrap().session().unwrap(),
        Err(_) => panic!("no session in time: {:?}", store.health()),
    }
}

/// Waits until the store is detached, and returns the reason.
pub async fn detached(store: &RedisStore) -> String {
    let mut states = store.session();
    let gone = |state: &SessionState| state.session().is_none();
    match timeout(WAIT_MAX, states.wait_for(gone)).await.expect("detached in time").unwrap().clone() {
        SessionState::Detached { why } => why,
        SessionState::Attached(session) => panic!("{session:?}"),
    }
}

/// Polls until `holds` is true. `what` names the condition in the failure message.
pub async fn until<F: Future<Output = bool>>(what: &str, mut holds: impl FnMut() -> F) {
    let end = Instant::now() + WAIT_MAX;
    while !holds().await {
        assert!(Instant::now() < end, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A worker handle that is connected to every shard. A charge sent before its shard's first connection
/// would not be rolled back.
pub async fn worker(store: &RedisStore) -> RedisStore {
    let worker = store.worker();
    for shard in 0..12 {
        let mut probe = bucket(254, 0, 1);
        probe.id.0[0] = shard;
        until("the worker is connected", || async { worker.take(probe.take(0)).await.is_ok() }).await;
    }
    worker
}

/// A bucket under test.
#[derive(Clone, Copy)]
pub struct TestBucket {
    pub id: BucketId,
    pub shape: ReserveShape,
    pub initial: Initial,
}

/// Bucket `id`, with a rate and a capacity in whole tokens.
pub fn bucket(id: u8, rate: i64, cap: i64) -> TestBucket {
    let shape = ReserveShape::refilling(Rate::per_second(rate), Tokens::whole(cap));
    TestBucket { id: BucketId([id; 16]), shape, initial: Initial::Full }
}

impl TestBucket {
    pub fn charge(&self, cost: i64) -> TakeCharge {
        let (cost, enforce) = (Tokens::whole(cost), true);
        TakeCharge {
            bucket: self.id,
            shape: self.shape,
            initial: self.initial,
            cost,
            enforce,
            debt: DebtRule::default(),
        }
    }

    pub fn take(&self, cost: i64) -> Take {
        Take::of([Charge::Bucket(self.charge(cost))])
    }
}

/// Takes `cost` from one bucket. Returns whether it was allowed, and the level in whole tokens.
pub async fn spend<S: Store>(store: &S, bucket: TestBucket, cost: i64) -> Result<(bool, i64), StoreError> {
    let taken = store.take(bucket.take(cost)).await?;
    Ok((taken.allowed, taken.outcomes[0].level().floor()))
}

/// Sends several charges. Returns whether the request was allowed, which charges fitted, and the levels.
pub async fn spend_all<S: Store>(store: &S, charges: Vec<TakeCharge>) -> (bool, Vec<bool>, Vec<i64>) {
    let Taken { allowed, outcomes, .. } =
        store.take(Take::of(charges.into_iter().map(Charge::Bucket))).await.unwrap();
    (
        allowed,
        outcomes.iter().map(ChargeOutcome::fits).collect(),
        outcomes.iter().map(|c| c.level().floor()).collect(),
    )
}
