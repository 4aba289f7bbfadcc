//! Checks that a certificate belongs to the calling region, so that no region can impersonate another.
//!
//! TLS has already verified the issuer. The certificate names its region in one of two ways (RFC 5280,
//! section 4.2.1.6):
//!
//! - A URI name `quorate://CLUSTER/REGION`. If the certificate has any of these, its other names are ignored.
//! - A DNS name or address that matches the host of the region's peer URL, as clients of that URL also check.
//!   This cannot distinguish regions that share a host or a wildcard, so give those a URI name.

use rustls::pki_types::{CertificateDer, ServerName};
use webpki::EndEntityCert;

const SCHEME: &str = "quorate://";

/// The leaf certificate that a peer presented.
#[derive(Clone, Debug)]
pub(crate) struct PeerCertificate(CertificateDer<'static>);

impl PeerCertificate {
    pub fn new(certificate: CertificateDer<'static>) -> Self {
        Self(certificate)
    }

    /// Checks that the certificate names `region`. `url` is the region's peer URL, if known.
    ///
    /// # Errors
    /// A message with the names that the certificate has instead, and the fix.
    pub fn verify_region(&self, cluster: &str, region: &str, url: Option<&str>) -> Result<(), String> {
        let certificate =
            EndEntityCert::try_from(&self.0).map_err(|e| format!("its certificate cannot be read: {e}"))?;
        let wanted = format!("{SCHEME}{cluster}/{region}");
        let mut uris = certificate.valid_uri_names().filter(|uri| uri.starts_with(SCHEME)).peekable();
        if uris.peek().is_some() {
            let names: Vec<&str> = uris.collect();
            return if names.contains(&&*wanted) {
                Ok(())
            } else {
                Err(format!("its certificate is for {}, not for {wanted}", names.join(", ")))
            };
        }
        let Some(url) = url else { return Ok(()) };
        let host = host(url).ok_or_else(|| format!("{url} names no host"))?;
        let name =
            ServerName::try_from(host.clone()).map_err(|_| format!("{host} is not a valid host name"))?;
        certificate.verify_is_valid_for_subject_name(&name).map_err(|_| {
            let names: Vec<&str> = certificate.valid_dns_names().collect();
            let names = if names.is_empty() { "no DNS name".to_owned() } else { names.join(", ") };
            format!("its certificate has {names}, not {host}, the host of `{region}`; issue it for that name, or for the URI {wanted}")
        })
    }
}

/// The host of a URL, without the brackets of an IPv6 address.
fn host(url: &str) -> Option<String> {
    let uri: http::Uri = url.parse().ok()?;
    Some(uri.host()?.trim_matches(['[', ']']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, SanType};

    fn certificate(dns: &[&str], uris: &[&str]) -> PeerCertificate {
        let mut params =
            CertificateParams::new(dns.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>()).unwrap();
        let uri = |uri: &&str| SanType::URI((*uri).try_into().unwrap());
        params.subject_alt_names.extend(uris.iter().map(uri));
        PeerCertificate::new(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone())
    }

    #[test]
    fn a_dns_name_or_address_must_match_the_peer_url() {
        let verify_b = |certificate: PeerCertificate, url| certificate.verify_region("prod", "b", url);
        let url = Some("https://b.example:8082");
        assert_eq!(verify_b(certificate(&["b.example"], &[]), url), Ok(()));
        assert_eq!(verify_b(certificate(&["x.example", "B.Example"], &[]), url), Ok(()));
        assert_eq!(verify_b(certificate(&["10.0.0.7"], &[]), Some("https://10.0.0.7:1")), Ok(()));
        assert_eq!(verify_b(certificate(&["::1"], &[]), Some("https://[::1]:1")), Ok(()));
        let error = verify_b(certificate(&["a.example"], &[]), url).unwrap_err();
        assert!(
            error.contains("has a.example, not b.example") && error.contains("quorate://prod/b"),
            "{error}"
        );
        assert!(verify_b(certificate(&["10.0.0.8"], &[]), Some("https://10.0.0.7:1")).is_err());
        assert_eq!(
            verify_b(certificate(&["a.example"], &[]), None),
            Ok(()),
            "without a URL, any host passes"
        );
    }

    #[test]
    fn a_uri_name_overrides_all_other_names() {
        let url = Some("https://b.example:8082");
        assert_eq!(certificate(&[], &["quorate://prod/b"]).verify_region("prod", "b", url), Ok(()));
        assert_eq!(
            certificate(&[], &["quorate://prod/a", "quorate://prod/b"]).verify_region("prod", "b", url),
            Ok(())
        );
        assert_eq!(certificate(&["b.example"], &["spiffe://x/y"]).verify_region("prod", "b", url), Ok(()));
        for other in ["quorate://prod/a", "quorate://test/b", "quorate://prod/b/", "quorate://prod/B"] {
            let error = certificate(&["b.example"], &[other]).verify_region("prod", "b", url).unwrap_err();
            assert!(error.contains(other), "{error}");
            assert!(certificate(&[], &[other]).verify_region("prod", "b", None).is_err());
        }
    }
}
