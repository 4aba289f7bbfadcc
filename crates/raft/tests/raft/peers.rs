//! Peer admission: identities, certificates, redaction settings and malformed requests.

use crate::cluster::*;
use quorate_raft::{PeerTls, ProposeError, RaftError};
use quorate_testing::{HANG, eventually, hold};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{sleep, timeout};

#[tokio::test]
async fn mutual_tls_accepts_only_the_clusters_authority() {
    let mut cluster = Cluster::real();
    let (ours, theirs) = (Authority::new(&cluster, "ours"), Authority::new(&cluster, "theirs"));
    cluster.tls = (0..3).map(|i| Some(ours.issue(NAMES[i]))).collect();
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % NAMES.len();
    cluster.commit(other).await;
    cluster.raft(other).reload_tls().unwrap();
    cluster.commit(other).await;
    cluster.settled().await;

    // Both sides refuse a certificate from another authority.
    cluster.kill(other).await;
    for _ in 0..5 {
        cluster.commit(leader).await;
    }
    let missed = cluster.alive().map(|i| cluster.status(i).applied).max().unwrap();
    cluster.tls[other] = Some(theirs.issue(NAMES[other]));
    cluster.start(other).await.unwrap();
    for _ in 0..5 {
        cluster.commit(leader).await;
    }
    assert_refused(&cluster, other).await;
    assert!(cluster.status(other).peers.iter().all(|peer| !peer.reachable));
    assert!(cluster.status(other).last_log < missed, "it gets no entries");
}

#[tokio::test]
async fn a_certificate_of_another_region_is_refused() {
    let mut cluster = Cluster::real();
    let ours = Authority::new(&cluster, "ours");
    let named = |region: &str| ours.issue_named(region, &[&format!("quorate://test/{region}")]);
    cluster.tls = NAMES.map(|region| Some(named(region))).to_vec();
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let (other, third) = ((leader + 1) % NAMES.len(), (leader + 2) % NAMES.len());
    cluster.commit(other).await;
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
        cluster
            .until("the leader to refuse its answers too", || {
                let mut reasons = cluster.status(leader).peers.into_iter().filter_map(|peer| peer.why);
                reasons.find(|why| why.contains("its certificate is for"))
            })
            .await;
        cluster.commit(leader).await;
    }
    cluster.kill(other).await;
    cluster.tls[other] = right;
    cluster.start(other).await.unwrap();
    cluster.commit(other).await;
}

/// Such a region has other bucket ids, so its leases would add to those of the other regions.
#[tokio::test(start_paused = true)]
async fn a_region_with_other_redaction_settings_is_refused() {
    let mut cluster = Cluster::new(NO_DELAY, SHORT_RTT);
    cluster.redaction = vec![Some(7); NAMES.len()];
    cluster.start_all().await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % NAMES.len();
    cluster.commit(other).await;
    cluster.settled().await;
    for wrong in [Some(8), None] {
        cluster.kill(other).await;
        cluster.redaction[other] = wrong;
        cluster.start(other).await.unwrap();
        assert_refused(&cluster, other).await;
        cluster.commit(leader).await;
    }
    cluster.kill(other).await;
    cluster.redaction[other] = Some(7);
    cluster.start(other).await.unwrap();
    cluster.commit(other).await;
}

#[tokio::test(start_paused = true)]
async fn another_cluster_and_a_wiped_region_are_refused() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % NAMES.len();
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
    cluster.commit(other).await;
}

#[tokio::test(start_paused = true)]
async fn a_wiped_region_is_refused_even_if_it_started_alone() {
    let mut cluster = Cluster::started(NO_DELAY, SHORT_RTT).await;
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
    cluster.commit(leader).await;
}

#[tokio::test]
async fn malformed_requests_do_not_stop_a_node() {
    let cluster = Cluster::real().founded().await;
    let marker = std::fs::read(cluster.dir(1).join("quorate.json")).unwrap();
    let instance =
        serde_json::from_slice::<serde_json::Value>(&marker).unwrap()["instance"].as_u64().unwrap();
    let _ = rustls::crypto::ring::default_provider().install_default();
    let client = reqwest::Client::builder().tls_certs_only([]).http2_prior_knowledge().no_proxy();
    let client = client.build().unwrap();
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
            let reply = timeout(HANG, post(path, body.clone()).send()).await.unwrap();
            let Ok(reply) = reply else { continue }; // The server may close the stream early.
            let status = reply.status();
            let fine = status.is_client_error()
                || path == "append-stream"
                || path == "hello" && body[..] == [1; 100];
            assert!(fine, "{path} {} bytes: {status}", body.len());
        }
    }
    // The server may have closed the connection over the last request, or over a late answer to its ping.
    let send = async |request: reqwest::Request| {
        let send = async || client.execute(request.try_clone().unwrap()).await.map_err(|e| e.to_string());
        eventually("an answer", HANG, send).await
    };
    for (header, value) in
        [("x-quorate-protocol", "2"), ("x-quorate-to", "mars"), ("x-quorate-region", "mars")]
    {
        let mut request = post("hello", vec![1, 0]).build().unwrap();
        request.headers_mut().insert(header, value.parse().unwrap());
        let reply = send(request).await;
        assert_eq!(reply.status(), 409, "{header}");
        assert!(reply.headers().contains_key("x-quorate-refused"));
    }
    assert_eq!(send(post("hello", vec![1, 0]).build().unwrap()).await.status(), 200);
    for i in 0..NAMES.len() {
        cluster.commit(i).await;
        assert_eq!(cluster.status(i).fatal_error, None);
    }
}

/// Asserts that the peers refuse this region's proposals, which therefore count as not sent.
async fn assert_refused(cluster: &Cluster, region: usize) {
    let has_failed = || cluster.status(region).peers.iter().all(|peer| peer.why.is_some()).then_some(());
    cluster.until("its pings to fail", has_failed).await;
    // On a slow machine, the deadline may pass before the last refusal arrives. The outcome is then unknown.
    let refusal = async || {
        let error = cluster.propose(region, vec![], RTT).await.unwrap_err();
        hold(error != ProposeError::Unknown, || error.to_string()).map(|()| error)
    };
    assert_eq!(eventually("a refusal", HANG, refusal).await, ProposeError::NotSent { retry: true });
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

    /// Issues a certificate for 127.0.0.1.
    fn issue(&self, file: &str) -> PeerTls {
        self.issue_named(file, &[])
    }

    /// Issues a certificate for 127.0.0.1 and these URI names.
    fn issue_named(&self, file: &str, uris: &[&str]) -> PeerTls {
        let mut params = rcgen::CertificateParams::new(vec!["127.0.0.1".into()]).unwrap();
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
