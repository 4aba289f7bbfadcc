//! Builds TLS configurations from PEM files, and detects when files change.
//!
//! All listeners, calls between regions and Redis connections use these configurations: rustls with *ring*,
//! and TLS 1.2 or 1.3. No TLS session outlives the process.

mod listed;

use listed::ListedOrIssued;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// The PEM files of a listener, or of the client that calls other regions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate chain.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The certificate authorities, one of which must have issued the other side's certificate. With `None`,
    /// a listener requires no client certificate.
    pub ca: Option<PathBuf>,
}

/// The PEM files for connecting to an external server, such as Redis.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientFiles {
    /// The certificate authorities, one of which must have issued the server's certificate.
    pub ca: PathBuf,
    /// Whether the operating system's certificate authorities are trusted too.
    pub trusts_system: bool,
    /// The client's certificate chain and private key, for mutual TLS.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// A PEM file is unreadable or invalid.
#[derive(Debug, thiserror::Error)]
#[error("{} cannot be used: {why}; {remedy}", path.display())]
pub struct TlsError {
    pub path: PathBuf,
    /// The reason. It never quotes the file's content.
    pub why: String,
    /// What the operator should do.
    remedy: &'static str,
}

impl TlsFiles {
    /// The paths of all configured files.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        [Some(&self.cert), Some(&self.key), self.ca.as_ref()].into_iter().flatten().map(PathBuf::as_path)
    }

    /// Builds the configuration of a listener that offers these ALPN protocols.
    ///
    /// # Errors
    /// A file is unusable.
    pub fn server(&self, protocols: &[&str]) -> Result<Arc<ServerConfig>, TlsError> {
        let builder = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|e| unusable(&self.cert, &e))?;
        let builder = match &self.ca {
            None => builder.with_no_client_auth(),
            Some(ca) => {
                let roots = Arc::new(authorities(ca)?);
                let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider()).build();
                builder.with_client_cert_verifier(verifier.map_err(|e| unusable(ca, &e))?)
            }
        };
        let mut config = builder
            .with_single_cert(certificates(&self.cert)?, key(&self.key)?)
            .map_err(|e| unusable(&self.cert, &e))?;
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(Arc::new(config))
    }
}

/// Builds the configuration of an HTTP/2 client with mutual TLS. Without `files` it trusts no server, so only
/// plain HTTP works.
///
/// # Errors
/// A file is unusable.
pub fn client(files: Option<&TlsFiles>) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| unusable(files.map_or(Path::new(""), |f| &f.cert), &e))?;
    let mut config = match files {
        None => builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth(),
        Some(files) => {
            let roots = files.ca.as_deref().map_or_else(|| Ok(RootCertStore::empty()), authorities)?;
            builder
                .with_root_certificates(roots)
                .with_client_auth_cert(certificates(&files.cert)?, key(&files.key)?)
                .map_err(|e| unusable(&files.cert, &e))?
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

/// Builds a client configuration without ALPN, for an external server.
///
/// # Errors
/// A file is unusable.
pub fn external_client(files: &ClientFiles) -> Result<Arc<ClientConfig>, TlsError> {
    let mut roots = authorities(&files.ca)?;
    if files.trusts_system {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    let verifier = ListedOrIssued::new(certificates(&files.ca)?, roots, provider());
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| unusable(&files.ca, &e))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier.map_err(|e| unusable(&files.ca, &e))?));
    let config = match &files.identity {
        None => builder.with_no_client_auth(),
        Some((cert, private)) => builder
            .with_client_auth_cert(certificates(cert)?, key(private)?)
            .map_err(|e| unusable(cert, &e))?,
    };
    Ok(Arc::new(config))
}

/// Builds the TLS configuration with which a CLI command calls the admin listener.
///
/// The file `trusted` holds certificate authorities, or the listener's own certificate. That certificate is
/// accepted under any host name, because inside a pod, commands dial an address that it does not name.
/// Without the file, the system's authorities are trusted. If the system has none, plain HTTP still works.
///
/// # Errors
/// The file is unusable.
pub fn command_client(trusted: Option<&Path>) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|e| unusable(trusted.unwrap_or(Path::new("")), &e))?;
    let builder = match trusted {
        Some(trusted) => {
            let verifier = ListedOrIssued::new(certificates(trusted)?, authorities(trusted)?, provider());
            let verifier = verifier.map_err(|e| unusable(trusted, &e))?.accept_listed_for_any_host();
            builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
        }
        None => {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            builder.with_root_certificates(roots)
        }
    };
    let mut config = builder.with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// When each certificate in a file expires, in seconds since the Unix epoch.
#[must_use]
pub fn expiries(path: &Path) -> Vec<i64> {
    let all = certificates(path).unwrap_or_default();
    all.iter().filter_map(|certificate| Some(validity(certificate)?.end)).collect()
}

/// A certificate's period of validity, in seconds since the Unix epoch.
fn validity(certificate: &CertificateDer<'_>) -> Option<std::ops::Range<i64>> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(parsed.validity().not_before.timestamp()..parsed.validity().not_after.timestamp())
}

/// Detects changes to files by polling their metadata.
#[derive(Debug)]
pub struct WatchedFiles {
    files: Vec<(PathBuf, FileVersion)>,
}

/// A file's modification time, inode and length, or `None` if it is missing.
type FileVersion = Option<(SystemTime, u64, u64)>;

impl WatchedFiles {
    /// Starts watching `paths` from their current state.
    pub fn new<'p>(paths: impl IntoIterator<Item = &'p Path>) -> Self {
        Self { files: paths.into_iter().map(|path| (path.to_owned(), file_version(path))).collect() }
    }

    /// Whether any file has changed since the previous call.
    pub fn changed(&mut self) -> bool {
        let mut changed = false;
        for (path, before) in &mut self.files {
            let now = file_version(path);
            changed |= now != *before;
            *before = now;
        }
        changed
    }
}

fn file_version(path: &Path) -> FileVersion {
    use std::os::unix::fs::MetadataExt as _;
    let metadata = std::fs::metadata(path).ok()?;
    Some((metadata.modified().ok()?, metadata.ino(), metadata.len()))
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn authorities(path: &Path) -> Result<RootCertStore, TlsError> {
    let mut store = RootCertStore::empty();
    for certificate in certificates(path)? {
        store.add(certificate).map_err(|e| unusable(path, &e))?;
    }
    Ok(store)
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let content = read(path)?;
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(&content).collect::<Result<_, _>>().map_err(|e| unusable(path, &e))?;
    if certificates.is_empty() {
        return Err(unusable(path, &"there is no certificate in it"));
    }
    Ok(certificates)
}

fn key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(&read(path)?).map_err(|e| unusable(path, &e))
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| {
        let remedy = match error.kind() {
            std::io::ErrorKind::PermissionDenied => "let the user that runs Quorate read it",
            _ => "give the path of a PEM file",
        };
        TlsError { remedy, ..unusable(path, &error) }
    })
}

fn unusable(path: &Path, why: &dyn Display) -> TlsError {
    TlsError { path: path.to_owned(), why: why.to_string(), remedy: "give a PEM file" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn created_replaced_and_removed_files_are_detected() {
        let temp = tempfile::tempdir().unwrap();
        let (a, b) = (temp.path().join("a"), temp.path().join("b"));
        std::fs::write(&a, "1").unwrap();
        let mut watched = WatchedFiles::new([a.as_path(), b.as_path()]);
        assert!(!watched.changed());
        std::fs::write(&b, "1").unwrap();
        assert!(watched.changed(), "a new file is a change");
        assert!(!watched.changed());
        // Replace the file with one of the same size, by renaming as Kubernetes and certbot do.
        let other = temp.path().join("other");
        std::fs::write(&other, "2").unwrap();
        std::fs::rename(&other, &a).unwrap();
        assert!(watched.changed());
        std::fs::remove_file(&a).unwrap();
        assert!(watched.changed());
    }

    #[test]
    fn errors_name_the_file_and_the_problem() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("x.pem");
        let files = TlsFiles { cert: path.clone(), key: path.clone(), ca: None };
        assert!(files.server(&["h2"]).unwrap_err().to_string().contains("x.pem cannot be used"));
        std::fs::write(&path, "nothing").unwrap();
        let error = files.server(&["h2"]).unwrap_err().to_string();
        assert!(error.contains("there is no certificate in it; give a PEM file"), "{error}");
    }
}
