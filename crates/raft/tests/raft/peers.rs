//! Peer admission: identities, certificates, redaction settings and malformed requests.

use crate::cluster::*;
use quorate_raft::{PeerTls, ProposeError, RaftError};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{sleep, timeout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_tls_accepts_only_the_clusters_authority() {
    let mut cluster = Cluster::new(NO_DELAY, SHORT_RTT).await;
    let (ours, theirs) = (Authority::new(&cluster, "ours"), Authority::new(&cluster, "theirs"));
    cluster.tls = (0..3).map(|i| Some(ours.issue(NAMES[i]))).collect();
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % NAMES.len();
    cluster.propose(other, vec![], TIMEOUT).await.unwrap();
    cluster.raft(other).reload_tls().unwrap();
    cluster.propose(other, vec![], TIMEOUT).await.unwrap();
    cluster.settled().await;

    // Both sides refuse a certificate from another authority.
    let before = cluster.status(other).last_log;
    cluster.kill(other).await;
    cluster.tls[other] = Some(theirs.issue(NAMES[other]));
    cluster.start(other).await.unwrap();
    for _ in 0..5 {
        cluster.propose(leader, vec![], TIMEOUT).await.unwrap();
    }
    assert_refused(&cluster, other).await;
    assert!(cluster.status(other).peers.iter().all(|peer| !peer.reachable));
    assert_eq!(cluster.status(other).last_log, before);
    assert!(cluster.status(leader).applied > before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_of_another_region_is_refused() {
    let mut cluster = Cluster::new(NO_DELAY, SHORT_RTT).await;
    let ours = Authority::new(&cluster, "ours");
    let named = |region: &str| ours.issue_named(region, &[&format!("quorate://test/{region}")]);
    cluster.tls = NAMES.map(|region| Some(named(region))).to_vec();
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let (other, third) = ((leader + 1) % NAMES.len(), (leader + 2) % NAMES.len());
    cluster.propose(other, vec![], TIMEOUT).await.unwrap();
    cluster.settled().await;

    // Try two certificates from the right authority: another region's, and this region's in another cluster.
    let right = cluster.tls[other].clone();
    let elsewhere = ours.issue_named("elsewhere", &[&format!("quorate://staging/{}", NAMES[other])]);
    for wrong in [cluster.tls[third].clone(), Some(elsewhere)] {
        cluster.kill(other).await;
        cluster.tls[other] = wrong;
        cluster.start(other).await.unwrap();
        assert_refused(&cluster, other).await;
        assert!(cluster.status(other).peers.iter().all(|peer| !peer.reachable));
        until("the leader to refuse its answers too", || {
            let mut reasons = cluster.status(leader).peers.into_iter().filter_map(|peer| peer.why);
            reasons.find(|why| why.contains("its certificate is for"))
        })
        .await;
        cluster.propose(leader, vec![], TIMEOUT).await.unwrap();
    }
    cluster.kill(other).await;
    cluster.tls[other] = right;
    cluster.start(other).await.unwrap();
    cluster.propose(other, vec![], TIMEOUT).await.unwrap();
}

/// Such a region has other bucket ids, so its leases would add to those of the other regions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_with_other_redaction_settings_is_refused() {
    let mut cluster = Cluster::new(NO_DELAY, SHORT_RTT).await;
    cluster.redaction = vec![Some(7); NAMES.len()];
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % NAMES.len();
    cluster.propose(other, vec![], TIMEOUT).await.unwrap();
    cluster.settled().await;
    for wrong in [Some(8), None] {
        cluster.kill(other).await;
        cluster.redaction[other] = wrong;
        cluster.start(other).await.unwrap();
        assert_refused(&cluster, other).await;
        cluster.propose(leader, vec![], TIMEOUT).await.unwrap();
    }
    cluster.kill(other).await;
    cluster.redaction[other] = Some(7);
    cluster.start(other).await.unwrap();
    cluster.propose(other, vec![], TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_and_a_wiped_region_are_refused() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % NAMES.len();
    cluster.settled().await;
    cluster.kill(other).await;

    // A daemon of another cluster starts at this region's address.
    cluster.name = "elsewhere".into();
    let error = cluster.start(other).await.unwrap_err().to_string();
    assert!(error.contains("of cluster `test`"), "{error}");
    let kept = cluster.temp.path().join("kept");
    std::fs::rename(cluster.dir(other), &kept).unwrap();
    cluster.start(other).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.status(other).leader, None, "the peers refuse another cluster");
    assert_eq!(cluster.status(other).last_log, None);
    cluster.kill(other).await;

    // The region starts in the right cluster, but has lost its data.
    cluster.name = "test".into();
    std::fs::remove_dir_all(cluster.dir(other)).unwrap();
    for _ in 0..2 {
        let error = cluster.start(other).await.unwrap_err();
        assert!(matches!(error, RaftError::DataLost { .. }), "{error}");
    }
    // The region is accepted with its original directory.
    std::fs::remove_dir_all(cluster.dir(other)).unwrap();
    std::fs::rename(&kept, cluster.dir(other)).unwrap();
    cluster.start(other).await.unwrap();
    cluster.propose(other, vec![], TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_region_is_refused_even_if_it_started_alone() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    cluster.settled().await;
    for i in 0..NAMES.len() {
        cluster.kill(i).await;
    }
    std::fs::remove_dir_all(cluster.dir(0)).unwrap();
    cluster.start_all().await;
    let leader = cluster.leader().await;
    assert_ne!(leader, 0);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.status(0).last_log, None, "the wiped region receives no entries");
    assert!(matches!(
        cluster.propose(0, vec![], Duration::from_millis(200)).await,
        Err(ProposeError::NotSent { .. })
    ));
    cluster.propose(leader, vec![], TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_requests_do_not_stop_a_node() {
    let cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let marker = std::fs::read(cluster.dir(1).join("quorate.json")).unwrap();
    let instance =
        serde_json::from_slice::<serde_json::Value>(&marker).unwrap()["instance"].as_u64().unwrap();
    let _ = rustls::crypto::ring::default_provider().install_default();
    let client = reqwest::Client::builder().http2_prior_knowledge().no_proxy().build().unwrap();
    let post = |path: &str, body: Vec<u8>| {
        client
            .post(format!("http://{}/peer/v1/{path}", cluster.addrs[0]))
            .header("x-quorate-protocol", "1")
            .header("x-quorate-level", quorate_pool::FEATURE_LEVEL)
            .header("x-quorate-cluster", "test")
            .header("x-quorate-region", NAMES[1])
            .header("x-quorate-instance", instance)
            .header("x-quorate-to", NAMES[0])
            .body(body)
    };
    let paths =
        ["hello", "vote", "pre-vote", "append", "append-stream", "snapshot", "transfer-leader", "propose"];
    for path in paths {
        for body in
            [vec![], vec![9; 100], vec![1; 100], vec![1, 255, 255, 255, 255, 255], vec![255; 3_000_000]]
        {
            let reply = timeout(TIMEOUT, post(path, body.clone()).send()).await.unwrap();
            let Ok(reply) = reply else { continue }; // The server may close the stream early.
            let status = reply.status();
            let fine = status.is_client_error()
                || path == "append-stream"
                || path == "hello" && body[..] == [1; 100];
            assert!(fine, "{path} {} bytes: {status}", body.len());
        }
    }
    for (header, value) in
        [("x-quorate-protocol", "2"), ("x-quorate-to", "mars"), ("x-quorate-region", "mars")]
    {
        let mut request = post("hello", vec![1, 0]).build().unwrap();
        request.headers_mut().insert(header, value.parse().unwrap());
        let reply = client.execute(request).await.unwrap();
        assert_eq!(reply.status(), 409, "{header}");
        assert!(reply.headers().contains_key("x-quorate-refused"));
    }
    assert_eq!(post("hello", vec![1, 0]).send().await.unwrap().status(), 200);
    for i in 0..NAMES.len() {
        cluster.propose(i, vec![], TIMEOUT).await.unwrap();
        assert_eq!(cluster.status(i).fatal_error, None);
    }
}

/// Asserts that the peers refuse this region's proposals, which therefore count as not sent.
async fn assert_refused(cluster: &Cluster, region: usize) {
    let mut error = ProposeError::Unknown;
    // On a slow machine, the deadline may pass before the last refusal arrives. The outcome is then unknown,
    // so retry.
    for _ in 0..10 {
        error = cluster.propose(region, vec![], Duration::from_secs(1)).await.unwrap_err();
        if error != ProposeError::Unknown {
            break;
        }
    }
    assert_eq!(error, ProposeError::NotSent { retry: true });
}

/// A certificate authority that writes PEM files.
struct Authority {
    dir: PathBuf,
    issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
}

impl Authority {
    fn new(cluster: &Cluster, name: &str) -> Self {
        let dir = cluster.temp.path().join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let mut params = rcgen::CertificateParams::new(vec![]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        std::fs::write(dir.join("ca.pem"), certificate.pem()).unwrap();
        Self { dir, issuer: rcgen::Issuer::new(params, key) }
    }

    /// Issues a certificate for `localhost`.
    fn issue(&self, file: &str) -> PeerTls {
        self.issue_named(file, &[])
    }

    /// Issues a certificate for `localhost` and these URI names.
    fn issue_named(&self, file: &str, uris: &[&str]) -> PeerTls {
        let mut params = rcgen::CertificateParams::new(vec!["localhost".into()]).unwrap();
        let uri = |uri: &&str| rcgen::SanType::URI((*uri).try_into().unwrap());
        params.subject_alt_names.extend(uris.iter().map(uri));
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let path = |kind: &str| self.dir.join(format!("{file}.{kind}.pem"));
        std::fs::write(path("cert"), certificate.pem()).unwrap();
        std::fs::write(path("key"), key.serialize_pem()).unwrap();
        PeerTls { cert: path("cert"), key: path("key"), ca: self.dir.join("ca.pem") }
    }
}
