//! A certificate verifier that also accepts a server whose own certificate is *listed* in the CA file, as
//! OpenSSL and Go do.
//!
//! `openssl req -x509` marks a self-signed certificate as an authority, and webpki refuses an authority's
//! certificate when a server presents it.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use std::sync::Arc;

/// Accepts a certificate that is itself `listed` as trusted, or that a trusted authority has `issued`.
#[derive(Debug)]
pub(super) struct ListedOrIssued {
    listed: Vec<CertificateDer<'static>>,
    issued: Arc<WebPkiServerVerifier>,
    /// Whether a listed certificate must also be valid for the host name that was dialled. A certificate that
    /// an authority has issued always must.
    checks_listed_name: bool,
}

impl ListedOrIssued {
    pub(super) fn new(
        listed: Vec<CertificateDer<'static>>,
        roots: RootCertStore,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, VerifierBuilderError> {
        Ok(Self {
            listed,
            issued: WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build()?,
            checks_listed_name: true,
        })
    }

    /// Accepts a listed certificate under any host name. That is safe because only the owner of its private
    /// key can present it.
    pub(super) fn accept_listed_for_any_host(self) -> Self {
        Self { checks_listed_name: false, ..self }
    }
}

impl ServerCertVerifier for ListedOrIssued {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.listed.contains(own) {
            return self.issued.verify_server_cert(own, intermediates, name, ocsp, now);
        }
        let validity = super::validity(own).ok_or(CertificateError::BadEncoding)?;
        match i64::try_from(now.as_secs()).unwrap_or(i64::MAX) {
            now if now < validity.start => Err(CertificateError::NotValidYet.into()),
            now if now > validity.end => Err(CertificateError::Expired.into()),
            _ if !self.checks_listed_name => Ok(ServerCertVerified::assertion()),
            _ => verify_server_name(&ParsedCertificate::try_from(own)?, name)
                .map(|()| ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.issued.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.issued.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.issued.supported_verify_schemes()
    }
}
