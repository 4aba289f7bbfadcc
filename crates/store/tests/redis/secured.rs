//! TLS, and a Redis user with minimal rights.

use crate::cluster::Cluster;
use crate::sentinel::Sentinel;
use crate::suite::suite;
use crate::support::*;
use quorate_os::tls::ClientFiles;
use quorate_store::AnyStore;
use quorate_store::redis::{RedisConfig, RedisStore};
use quorate_telemetry::Metrics;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use std::path::{Path, PathBuf};

/// A certificate authority and its folder of PEM files.
struct Authority {
    dir: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { dir, issuer: Issuer::new(params, key) }
    }

    /// Writes a certificate for this host. Returns the paths of the certificate and its key.
    fn issue(&self, name: &str, host: &str) -> (PathBuf, PathBuf) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec![host.to_owned()]).unwrap();
        // OpenSSL treats a certificate that has its issuer's name as self-signed.
        params.distinguished_name.push(DnType::CommonName, name);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let file = |end: &str| self.dir.path().join(format!("{name}.{end}"));
        std::fs::write(file("crt"), certificate.pem()).unwrap();
        std::fs::write(file("key"), key.serialize_pem()).unwrap();
        (file("crt"), file("key"))
    }

    fn ca(&self) -> PathBuf {
        self.dir.path().join("ca.crt")
    }
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test]
async fn tls_to_redis_and_to_sentinels() {
    let authority = Authority::new();
    let (cert, key) = authority.issue("redis", "127.0.0.1");
    let identity = Some(authority.issue("daemon", "us-east"));
    let (ca, port) = (authority.ca(), free_port());
    let port_text = port.to_string();
    let files = [
        ("cert-file", text(&cert)),
        ("key-file", text(&key)),
        ("ca-cert-file", text(&ca)),
        ("port", &port_text),
    ];
    let args: Vec<String> = files.iter().flat_map(|(k, v)| [format!("--tls-{k}"), (*v).to_owned()]).collect();
    let redis = Redis::start(&args.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let tls = |ca: PathBuf, identity| Some(ClientFiles { ca, trusts_system: false, identity });
    let url = format!("rediss://127.0.0.1:{port}");
    let config = RedisConfig { url: url.clone(), tls: tls(ca.clone(), identity.clone()), ..redis.config() };
    let (store, _) = full_store(&config).await;
    let worker = worker(&store).await;
    assert_eq!(spend(&worker, bucket(1, 0, 10), 4).await, Ok((true, 6)));
    close(&store).await;

    // A Sentinel uses TLS both on its own port and towards the servers that it monitors.
    let sentinel_port = free_port();
    let more = format!(
        "tls-replication yes\ntls-port {sentinel_port}\ntls-cert-file {}\ntls-key-file {}\ntls-ca-cert-file {}",
        text(&cert),
        text(&key),
        text(&ca)
    );
    let _sentinel = Sentinel::watch(port, 1, &more);
    let behind = format!("rediss-sentinel://127.0.0.1:{sentinel_port}?sentinelServiceName=main");
    let store = RedisStore::connect(&RedisConfig { url: behind, ..config.clone() }).unwrap();
    assert!(session(&store, None).await.kept);
    assert_eq!(spend_retrying(&store, bucket(1, 0, 10), 1).await, (true, 5));
    close(&store).await;

    // The wrong authority, no client certificate, no TLS, and a missing file.
    let other = Authority::new();
    let wrong = [
        (url.clone(), tls(other.ca(), identity.clone()), "certificate"),
        (url.clone(), tls(ca.clone(), None), "failed"),
        (format!("redis://127.0.0.1:{port}"), None, "failed"),
        (url, tls(other.dir.path().join("none.crt"), None), "none.crt"),
    ];
    for (url, tls, expected) in wrong {
        let store = RedisStore::connect(&RedisConfig { url, tls, ..redis.config() }).unwrap();
        let reported =
            || async { store.health().down.is_some_and(|why| why.to_lowercase().contains(expected)) };
        until(expected, reported).await;
        assert_eq!(store.session().borrow().session(), None);
    }
}

/// As `openssl req -x509` makes it, the certificate calls itself an authority.
#[tokio::test]
async fn a_self_signed_certificate_is_its_own_authority() {
    let folder = tempfile::tempdir().unwrap();
    let [cert, key, other] = ["crt", "key", "other"].map(|name| folder.path().join(name));
    for file in [&other, &cert] {
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pair = KeyPair::generate().unwrap();
        std::fs::write(file, params.self_signed(&pair).unwrap().pem()).unwrap();
        std::fs::write(&key, pair.serialize_pem()).unwrap();
    }
    let port = free_port().to_string();
    let files = ["--tls-cert-file", text(&cert), "--tls-key-file", text(&key)];
    let redis =
        Redis::start(&[&files[..], &["--tls-port", &port, "--tls-auth-clients", "no"]].concat()).await;
    let config = |host: &str, ca: &Path| RedisConfig {
        url: format!("rediss://{host}:{port}"),
        tls: Some(ClientFiles { ca: ca.to_owned(), trusts_system: false, identity: None }),
        ..redis.config()
    };
    for wrong in [config("127.0.0.1", &other), config("localhost", &cert)] {
        let store = RedisStore::connect(&wrong).unwrap();
        until("a refusal", || async {
            store.health().down.is_some_and(|why| why.contains("InvalidCertificate"))
        })
        .await;
    }
    let (store, _) = full_store(&config("127.0.0.1", &cert)).await;
    assert_eq!(spend(&worker(&store).await, bucket(1, 0, 10), 4).await, Ok((true, 6)));
}

/// The arguments of `ACL` that create the user `quorate` with the rights in the manual.
fn documented_rights() -> Vec<String> {
    let docs = include_str!("../../../../docs/operating/redis.md");
    let line =
        docs.lines().find(|line| line.contains("ACL SETUSER quorate")).expect("the rights are documented");
    let rights = line.trim().split("ACL SETUSER ").nth(1).unwrap();
    let rights =
        rights.replace("PASSWORD", "right-one").replace("CLUSTER", "prod").replace("REGION", "us-east");
    std::iter::once("SETUSER").chain(rights.split_whitespace()).map(str::to_owned).collect()
}

/// The rights that 0.4.0 asked for.
#[tokio::test]
async fn without_setrange_all_works_and_each_connection_tries_it_once() {
    let (redis, rights) = (Redis::start(&[]).await, documented_rights());
    let admin = redis.admin().await;
    let args: Vec<&str> = rights.iter().map(String::as_str).chain(["-setrange"]).collect();
    let _: () = command(&admin, "ACL", &args).await;
    let url = format!("redis://quorate:right-one@127.0.0.1:{}", redis.port);
    let store = RedisStore::connect(&RedisConfig { url, ..redis.config() }).unwrap();
    session(&store, None).await;
    suite(&AnyStore::Redis(store.clone())).await;
    healthy(&store).await;
    let stats: String = command(&admin, "INFO", &["commandstats"]).await;
    let line = stats.lines().find(|line| line.starts_with("cmdstat_setrange:calls=0,")).expect("it is tried");
    let refused = line.split(',').find_map(|field| field.strip_prefix("rejected_calls="));
    // Two calls may be in flight when the first is refused.
    assert!(refused.is_some_and(|calls| calls.parse::<u32>().unwrap() <= 4), "{line}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_works_over_tls_with_minimal_rights() {
    let authority = Authority::new();
    let (cert, key) = authority.issue("redis", "127.0.0.1");
    let identity = Some(authority.issue("daemon", "us-east"));
    let ca = authority.ca();
    let files =
        ["--tls-cert-file", text(&cert), "--tls-key-file", text(&key), "--tls-ca-cert-file", text(&ca)];
    let (cluster, ports) = Cluster::start_with_tls(&files).await;
    let rights = documented_rights();
    let rights: Vec<&str> = rights.iter().map(String::as_str).chain(["+cluster|slots"]).collect();
    for master in &cluster.masters {
        let _: () = command(&master.admin().await, "ACL", &rights).await;
    }
    // One evicting master is enough for the store to report eviction.
    let evicting = cluster.masters[1].admin().await;
    let _: () = command(&evicting, "CONFIG", &["SET", "maxmemory", "100mb"]).await;
    let _: () = command(&evicting, "CONFIG", &["SET", "maxmemory-policy", "volatile-lru"]).await;

    let url = format!("rediss-cluster://quorate:right-one@127.0.0.1:{}", ports[2]);
    let tls = Some(ClientFiles { ca, trusts_system: false, identity });
    let config = RedisConfig { url, tls, ..cluster.masters[0].config() };
    let (store, _) = full_store(&config).await;
    let worker = worker(&store).await;
    for shard in 0..12 {
        assert_eq!(spend_retrying(&worker, on_shard(shard, 10), 4).await, (true, 6));
    }
    let health = store.health();
    assert!(health.evicts.is_some_and(|why| why.contains("volatile-lru")), "one of three evicts");
    for master in &cluster.masters {
        let log: Vec<fred::types::Value> = command(&master.admin().await, "ACL", &["LOG"]).await;
        let denied = log.iter().map(|entry| format!("{entry:?}")).filter(|e| !e.contains("client"));
        assert_eq!(denied.collect::<Vec<_>>(), [""; 0]);
        let keys: i64 = command(&master.admin().await, "DBSIZE", &[]).await;
        assert!(keys >= 8, "a meta key and a bucket for each of four shards: {keys}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_works_with_certificates_that_hold_only_names() {
    let authority = Authority::new();
    let ((cert, key), ca) = (authority.issue("redis", "localhost"), authority.ca());
    let files =
        ["--tls-cert-file", text(&cert), "--tls-key-file", text(&key), "--tls-ca-cert-file", text(&ca)];
    let (cluster, ports) = Cluster::start_with_tls(&files).await;
    // Two masters carry the URL's name. The third has its own, which counts once the cluster announces it.
    let (admin, (cert, key)) = (cluster.masters[2].admin().await, authority.issue("third", "third.invalid"));
    let _: () =
        command(&admin, "CONFIG", &["SET", "tls-cert-file", text(&cert), "tls-key-file", text(&key)]).await;
    let tls =
        Some(ClientFiles { ca, trusts_system: false, identity: Some(authority.issue("daemon", "us-east")) });
    let url = format!("rediss-cluster://localhost:{}", ports[0]);
    let store = RedisStore::connect(&RedisConfig { url, tls, ..cluster.masters[0].config() }).unwrap();
    until("an unknown name is refused", || async {
        store.health().down.is_some_and(|why| why.contains("NotValidForName"))
    })
    .await;
    let _: () = command(&admin, "CONFIG", &["SET", "cluster-announce-hostname", "third.invalid"]).await;
    store.mark_full(session(&store, None).await).await.unwrap();
    assert_eq!(spend_retrying(&worker(&store).await, on_shard(11, 10), 4).await, (true, 6));
}

#[tokio::test]
async fn documented_rights_are_sufficient_and_minimal() {
    let rights = documented_rights();
    let redis = Redis::start(&[]).await;
    let admin = redis.admin().await;
    let args: Vec<&str> = rights.iter().map(String::as_str).collect();
    let _: () = command(&admin, "ACL", &args).await;
    let _: () = command(&admin, "CONFIG", &["RESETSTAT"]).await;
    let url = format!("redis://quorate:right-one@127.0.0.1:{}", redis.port);
    let config = RedisConfig { url, ..redis.config() };
    let store = RedisStore::connect(&config).unwrap();
    let metrics = Metrics::new("us-east");
    store.set_metrics(metrics.store.clone());
    session(&store, None).await;
    suite(&AnyStore::Redis(store.clone())).await;
    healthy(&store).await;
    until("keys are sampled", || async { metrics.encode_plain().unwrap().contains("\nquorate_redis_keys{") })
        .await;
    let log: Vec<fred::types::Value> = command(&admin, "ACL", &["LOG"]).await;
    assert!(log.is_empty(), "{log:?}");
    let stats: String = command(&admin, "INFO", &["commandstats"]).await;
    for right in args.iter().filter_map(|arg| arg.strip_prefix('+')) {
        let used = stats.contains(&format!("cmdstat_{right}:"));
        // These two are needed only for a database other than 0, and after scripts are flushed.
        assert!(used || ["select", "eval"].contains(&right), "{right} is not needed");
    }
    let other = redis.admin().await;
    let _: () = command(&other, "AUTH", &["quorate", "right-one"]).await;
    for forbidden in [&["GET", "somebody-elses"][..], &["KEYS", "*"], &["FLUSHALL"], &["CONFIG", "GET", "*"]]
    {
        let args: Vec<fred::types::Value> = forbidden[1..].iter().map(|a| (*a).into()).collect();
        let name = fred::types::CustomCommand::new(forbidden[0], None::<u16>, false);
        let answer: Result<fred::types::Value, _> =
            fred::interfaces::ClientLike::custom(&other, name, args).await;
        assert!(answer.unwrap_err().details().starts_with("NOPERM"), "{forbidden:?}");
    }
}
