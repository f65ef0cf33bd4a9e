//! Checks the stored certificates of a cluster, and issues new ones where needed. No IO; only the keys are
//! random.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use rcgen::{CertificateParams, Issuer, KeyPair, SanType};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::pem::{Pem, parse_x509_pem};

use crate::{Owner, authority_params, leaf_params};

/// The common name of this program's authorities. A stored authority with another name is refused.
const AUTHORITY_NAME: &str = "rds-csi authority";
const DAY: Duration = Duration::from_secs(86_400);
const AUTHORITY_LIFETIME: Duration = Duration::from_secs(3_650 * DAY.as_secs());
const LEAF_LIFETIME: Duration = Duration::from_secs(365 * DAY.as_secs());
/// Certificates are valid from this long before their creation, because the clocks of two machines differ.
const CLOCK_SKEW: Duration = Duration::from_secs(300);
/// A certificate is renewed in the last third of its lifetime.
const RENEWAL_FRACTION: i64 = 3;
/// The end of one certificate in a PEM text.
const PEM_END: &str = "-----END CERTIFICATE-----";

/// The content of a TLS Secret, in PEM. It has no `Debug`, because it contains a key.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct TlsSecret {
    pub(super) certificates: String,
    pub(super) key: String,
    /// The authorities that the holder trusts.
    pub(super) authorities: String,
}

/// The state of a stored Secret, which decides whether it is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Status {
    Valid,
    Missing,
    /// A new certificate is needed, for this reason.
    Invalid(String),
    /// The certificate is valid; only the list of trusted authorities has to be updated.
    AuthoritiesChanged,
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Valid => f.write_str("valid"),
            Self::Missing => f.write_str("the Secret was missing"),
            Self::Invalid(reason) => f.write_str(reason),
            Self::AuthoritiesChanged => f.write_str("the trusted authorities have changed"),
        }
    }
}

/// Replaces a valid authority whose key may have been stolen.
#[derive(Debug, Clone, Copy)]
pub(super) struct Replacement {
    /// Authorities that were created before this time are replaced.
    pub(super) not_before: SystemTime,
    /// For how long a replaced authority stays trusted.
    pub(super) keep_old: Duration,
}

pub(super) struct CertificateRequest {
    pub(super) owner: Owner,
    pub(super) dns: Vec<String>,
}

/// A certificate authority with its key.
pub(super) struct Authority {
    params: CertificateParams,
    key: KeyPair,
    /// Its own certificate, followed by the other authorities that are still trusted.
    bundle: String,
    /// This authority's key, signed by the authority that it replaced. It is sent with each new certificate,
    /// so that programs that only trust the old authority accept it.
    cross_certificate: Option<String>,
}

impl Authority {
    pub(super) fn create(now: SystemTime) -> anyhow::Result<Self> {
        Self::with_key(KeyPair::generate()?, now)
    }

    fn with_key(key: KeyPair, now: SystemTime) -> anyhow::Result<Self> {
        let params = with_validity(authority_params(AUTHORITY_NAME), now, AUTHORITY_LIFETIME);
        let bundle = params.self_signed(&key)?.pem();
        Ok(Self { params, key, bundle, cross_certificate: None })
    }

    /// Opens the stored authority. Near the end of its lifetime it gets a new certificate for the same key,
    /// so old and new certificates stay valid under either.
    ///
    /// An authority that is older than `replacement` allows is replaced by one with a new key. The old one
    /// stays trusted for a while and signs the new one's key, so that holders of old and new files accept
    /// each other.
    pub(super) fn open(
        stored: &TlsSecret,
        replacement: Option<Replacement>,
        now: SystemTime,
    ) -> anyhow::Result<(Self, Status)> {
        let pem = first(&stored.certificates).context("tls.crt")?;
        let certificate = pem.parse_x509().context("tls.crt")?;
        // rcgen's error is dropped, because it could quote the key.
        let key =
            KeyPair::from_pem(&stored.key).map_err(|_| anyhow::anyhow!("tls.key is not a key in PEM"))?;
        ensure!(is_key_of(&key, &certificate), "tls.key is not the key of tls.crt");
        ensure!(certificate.is_ca(), "tls.crt is not the certificate of an authority");
        let name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        ensure!(name == Some(AUTHORITY_NAME), "tls.crt has the name {name:?} instead of {AUTHORITY_NAME:?}");
        // The age of an authority from the future is unknown, so a replacement takes it for old.
        let created_at = if is_from_future(&certificate, now) { 0 } else { created_at(&certificate) };
        let (authority, status) = match (renewal_reason(&certificate, now), replacement) {
            (_, Some(Replacement { not_before, keep_old })) if created_at < seconds(not_before) => {
                let mut new = Self::create(now)?;
                let mut params = with_validity(authority_params(AUTHORITY_NAME), now, keep_old);
                params.use_authority_key_identifier_extension = true;
                let old = Issuer::new(authority_params(AUTHORITY_NAME), key);
                let cross_certificate = params.signed_by(&new.key, &old)?.pem();
                let trusted = trusted(&stored.certificates, now, |_| true);
                new.bundle += &format!("{cross_certificate}{trusted}");
                new.cross_certificate = Some(cross_certificate);
                (new, Status::Invalid("the authority was older than --authority-not-before".to_owned()))
            }
            (Some(reason), _) => {
                let mut renewed = Self::with_key(key, now)?;
                let of_others = |certificate: &X509Certificate<'_>| !is_key_of(&renewed.key, certificate);
                renewed.bundle += &trusted(&stored.certificates, now, of_others);
                (renewed, Status::Invalid(reason))
            }
            (None, replacement) => {
                let completed = replacement.filter(|replacement| {
                    created_at.saturating_add(seconds_of(replacement.keep_old)) <= seconds(now)
                });
                let bundle = match completed {
                    Some(_) => trusted(&stored.certificates, now, |other| {
                        is_key_of(&key, other) && !is_cross_certificate(other)
                    }),
                    None => stored.certificates.clone(),
                };
                let cross_certificate = cross_certificate_in(&bundle, &key);
                let status =
                    if bundle == stored.certificates { Status::Valid } else { Status::AuthoritiesChanged };
                (Self { params: authority_params(AUTHORITY_NAME), key, bundle, cross_certificate }, status)
            }
        };
        let is_complete = status != Status::Valid || stored.authorities == authority.bundle;
        Ok((authority, if is_complete { status } else { Status::AuthoritiesChanged }))
    }

    /// All authorities that are to be trusted, in PEM.
    pub(super) fn bundle(&self) -> &str {
        &self.bundle
    }

    /// The content of the authority's own Secret.
    pub(super) fn secret(&self) -> TlsSecret {
        TlsSecret {
            certificates: self.bundle.clone(),
            key: self.key.serialize_pem(),
            authorities: self.bundle.clone(),
        }
    }

    /// Returns the stored certificate if it is still valid, otherwise a new one with a new key.
    pub(super) fn keep_or_issue(
        &self,
        request: &CertificateRequest,
        stored: Option<&TlsSecret>,
        now: SystemTime,
    ) -> anyhow::Result<(TlsSecret, Status)> {
        let status = match stored {
            None => Status::Missing,
            Some(stored) => match self.check(request, stored, now) {
                Ok(()) if stored.authorities == self.bundle => Status::Valid,
                Ok(()) => Status::AuthoritiesChanged,
                Err(why) => Status::Invalid(format!("{why:#}")),
            },
        };
        let secret = match (&status, stored) {
            (Status::Valid | Status::AuthoritiesChanged, Some(stored)) => {
                TlsSecret { authorities: self.bundle.clone(), ..stored.clone() }
            }
            (Status::Valid | Status::AuthoritiesChanged | Status::Missing | Status::Invalid(_), _) => {
                self.issue(request, now)?
            }
        };
        Ok((secret, status))
    }

    fn issue(&self, request: &CertificateRequest, now: SystemTime) -> anyhow::Result<TlsSecret> {
        let dns = request.dns.iter().map(|name| Ok(SanType::DnsName(name.as_str().try_into()?)));
        let names = dns.collect::<Result<Vec<_>, rcgen::Error>>()?;
        let params = with_validity(leaf_params(&request.owner, names)?, now, LEAF_LIFETIME);
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &Issuer::from_params(&self.params, &self.key))?;
        Ok(TlsSecret {
            certificates: certificate.pem() + self.cross_certificate.as_deref().unwrap_or_default(),
            key: key.serialize_pem(),
            authorities: self.bundle.clone(),
        })
    }

    /// The error is the reason for a new certificate.
    fn check(&self, request: &CertificateRequest, stored: &TlsSecret, now: SystemTime) -> anyhow::Result<()> {
        let pem = first(&stored.certificates).context("tls.crt could not be read")?;
        let certificate = pem.parse_x509().context("tls.crt could not be read")?;
        let key =
            KeyPair::from_pem(&stored.key).map_err(|_| anyhow::anyhow!("tls.key was not a key in PEM"))?;
        ensure!(is_key_of(&key, &certificate), "tls.key was not the key of tls.crt");
        let own = first(&self.bundle)?;
        let own = own.parse_x509()?;
        ensure!(issuer_key_id(&certificate) == key_id(&own), "tls.crt was signed by another authority");
        let mut names = request.dns.iter().map(|name| format!("DNS {name}")).collect::<Vec<_>>();
        names.push(format!("URI {}", request.owner.uri()));
        names.sort();
        ensure!(names_in(&certificate) == names, "tls.crt was for other names");
        match renewal_reason(&certificate, now) {
            Some(reason) => bail!(reason),
            None => Ok(()),
        }
    }
}

/// The expiry time of the first certificate, as text.
pub(super) fn expiry(certificates: &str) -> anyhow::Result<String> {
    let pem = first(certificates)?;
    Ok(pem.parse_x509()?.validity().not_after.to_string())
}

fn with_validity(mut params: CertificateParams, now: SystemTime, lifetime: Duration) -> CertificateParams {
    params.not_before = (now - CLOCK_SKEW).into();
    params.not_after = (now + lifetime).into();
    params
}

/// Why the certificate has to be renewed, or `None`.
fn renewal_reason(certificate: &X509Certificate<'_>, now: SystemTime) -> Option<String> {
    let (begin, end) =
        (certificate.validity().not_before.timestamp(), certificate.validity().not_after.timestamp());
    let left = end - seconds(now);
    let days = left.abs() / seconds_of(DAY);
    if is_from_future(certificate, now) {
        Some("the certificate was not valid yet".to_owned())
    } else if left < 0 {
        Some(format!("the certificate had expired {days} days ago"))
    } else if left < (end - begin) / RENEWAL_FRACTION {
        Some(format!("the certificate was due to expire in {days} days"))
    } else {
        None
    }
}

/// Whether it was made under a clock that was ahead.
fn is_from_future(certificate: &X509Certificate<'_>, now: SystemTime) -> bool {
    certificate.validity().not_before.timestamp() > seconds(now)
}

fn seconds(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).map(seconds_of).unwrap_or_default()
}

fn seconds_of(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}

fn first(certificates: &str) -> anyhow::Result<Pem> {
    let (_, pem) = parse_x509_pem(certificates.as_bytes()).context("not a certificate in PEM")?;
    Ok(pem)
}

fn is_key_of(key: &KeyPair, certificate: &X509Certificate<'_>) -> bool {
    key.public_key_raw() == &*certificate.public_key().subject_public_key.data
}

/// When this program created the certificate, in seconds since 1970.
fn created_at(certificate: &X509Certificate<'_>) -> i64 {
    certificate.validity().not_before.timestamp().saturating_add(seconds_of(CLOCK_SKEW))
}

/// The readable certificates of a bundle, each with its text.
fn certificates_in(bundle: &str) -> impl Iterator<Item = (&str, Pem)> {
    bundle.split_inclusive(PEM_END).filter_map(|text| Some((text.trim(), first(text).ok()?)))
}

/// The certificates in a bundle that have not expired and pass the filter.
fn trusted(bundle: &str, now: SystemTime, filter: impl Fn(&X509Certificate<'_>) -> bool) -> String {
    let kept = certificates_in(bundle).filter(|(_, pem)| {
        pem.parse_x509().is_ok_and(|certificate| {
            certificate.validity().not_after.timestamp() > seconds(now) && filter(&certificate)
        })
    });
    kept.map(|(text, _)| format!("{text}\n")).collect()
}

/// Whether an authority's certificate was signed by another authority.
fn is_cross_certificate(certificate: &X509Certificate<'_>) -> bool {
    issuer_key_id(certificate).is_some_and(|issuer| Some(issuer) != key_id(certificate))
}

fn cross_certificate_in(bundle: &str, key: &KeyPair) -> Option<String> {
    let mut found = certificates_in(bundle).filter(|(_, pem)| {
        pem.parse_x509()
            .is_ok_and(|certificate| is_key_of(key, &certificate) && is_cross_certificate(&certificate))
    });
    found.next().map(|(text, _)| format!("{text}\n"))
}

fn names_in(certificate: &X509Certificate<'_>) -> Vec<String> {
    let names = certificate.subject_alternative_name().ok().flatten();
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let mut found: Vec<String> = names
        .map(|name| match name {
            GeneralName::DNSName(dns) => format!("DNS {dns}"),
            GeneralName::URI(uri) => format!("URI {uri}"),
            GeneralName::OtherName(..)
            | GeneralName::RFC822Name(_)
            | GeneralName::X400Address(_)
            | GeneralName::DirectoryName(_)
            | GeneralName::EDIPartyName(_)
            | GeneralName::IPAddress(_)
            | GeneralName::RegisteredID(_)
            | GeneralName::Invalid(..) => format!("{name:?}"),
        })
        .collect();
    found.sort();
    found
}

fn issuer_key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate.extensions().iter().find_map(|extension| {
        let ParsedExtension::AuthorityKeyIdentifier(issuer) = extension.parsed_extension() else {
            return None;
        };
        Some(issuer.key_identifier.as_ref()?.0.to_vec())
    })
}

fn key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate.extensions().iter().find_map(|extension| {
        let ParsedExtension::SubjectKeyIdentifier(key) = extension.parsed_extension() else { return None };
        Some(key.0.to_vec())
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::RootCertStore;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, UnixTime};
    use rustls::server::WebPkiClientVerifier;

    use super::*;

    fn controllers(dns: &[&str]) -> CertificateRequest {
        let dns = dns.iter().map(|name| (*name).to_owned()).collect();
        CertificateRequest { owner: Owner::Replica("rds-csi-controller".to_owned()), dns }
    }

    /// Whether a server that trusts these authorities accepts the certificate at that time.
    fn is_accepted(certificate: &str, authorities: &str, at: SystemTime) -> bool {
        let mut roots = RootCertStore::empty();
        for authority in CertificateDer::pem_slice_iter(authorities.as_bytes()) {
            roots.add(authority.unwrap()).unwrap();
        }
        #[expect(deprecated, reason = "the driver verifies with this provider")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap();
        let chain: Vec<_> =
            CertificateDer::pem_slice_iter(certificate.as_bytes()).map(Result::unwrap).collect();
        let at = UnixTime::since_unix_epoch(at.duration_since(UNIX_EPOCH).unwrap());
        verifier.verify_client_cert(&chain[0], &chain[1..], at).is_ok()
    }

    #[test]
    fn valid_certificates_are_kept_and_expiring_ones_are_renewed() {
        let now = SystemTime::now();
        let authority = Authority::create(now).unwrap();
        let request = controllers(&["rds-csi", "rds-csi.storage.svc"]);
        let (issued, status) = authority.keep_or_issue(&request, None, now).unwrap();
        assert_eq!(status, Status::Missing);
        assert!(is_accepted(&issued.certificates, &issued.authorities, now));
        assert!(!is_accepted(&issued.certificates, &issued.authorities, now + LEAF_LIFETIME + DAY));

        for days in [0, 240] {
            let (kept, status) = authority.keep_or_issue(&request, Some(&issued), now + days * DAY).unwrap();
            assert!(status == Status::Valid && kept == issued, "after {days} days: {status}");
        }
        let (renewed, status) = authority.keep_or_issue(&request, Some(&issued), now + 250 * DAY).unwrap();
        assert_eq!(status, Status::Invalid("the certificate was due to expire in 115 days".to_owned()));
        assert!(
            renewed.key != issued.key
                && is_accepted(&renewed.certificates, authority.bundle(), now + 600 * DAY)
        );
    }

    #[test]
    fn certificates_from_the_future_are_replaced() {
        let now = SystemTime::now();
        let request = controllers(&["rds-csi"]);
        let ahead = Authority::create(now + 30 * DAY).unwrap();
        let (early, _) = ahead.keep_or_issue(&request, None, now + 30 * DAY).unwrap();
        let (authority, status) = Authority::open(&ahead.secret(), None, now).unwrap();
        assert_eq!(status, Status::Invalid("the certificate was not valid yet".to_owned()));
        let (issued, _) = authority.keep_or_issue(&request, Some(&early), now).unwrap();
        assert!(is_accepted(&issued.certificates, &issued.authorities, now));

        // Nor does a wrong date protect a stolen key.
        let replacement = Some(Replacement { not_before: now, keep_old: DAY });
        let (new, _) = Authority::open(&ahead.secret(), replacement, now).unwrap();
        let (new, _) = Authority::open(&new.secret(), replacement, now + 31 * DAY).unwrap();
        assert!(!is_accepted(&early.certificates, new.bundle(), now + 31 * DAY));
    }

    #[test]
    fn invalid_certificates_are_replaced() {
        let now = SystemTime::now();
        let authority = Authority::create(now).unwrap();
        let request = controllers(&["rds-csi"]);
        let (good, _) = authority.keep_or_issue(&request, None, now).unwrap();
        let (foreign, _) = Authority::create(now).unwrap().keep_or_issue(&request, None, now).unwrap();
        let (other_key, _) = authority.keep_or_issue(&request, None, now).unwrap();
        let (other_names, _) = authority.keep_or_issue(&controllers(&["rds-csi", "b"]), None, now).unwrap();
        for (stored, expected) in [
            (TlsSecret { certificates: String::new(), ..good.clone() }, "tls.crt could not be read"),
            (TlsSecret { key: String::new(), ..good.clone() }, "tls.key was not a key"),
            (TlsSecret { key: other_key.key, ..good.clone() }, "tls.key was not the key of"),
            (foreign, "another authority"),
            (other_names, "other names"),
        ] {
            let (issued, status) = authority.keep_or_issue(&request, Some(&stored), now).unwrap();
            let Status::Invalid(reason) = &status else { panic!("{status:?}") };
            assert!(reason.contains(expected), "{reason}");
            assert!(is_accepted(&issued.certificates, authority.bundle(), now));
            assert!(issued.certificates != stored.certificates);
        }
        let other_authorities = TlsSecret { authorities: "x".to_owned(), ..good.clone() };
        let (updated, status) = authority.keep_or_issue(&request, Some(&other_authorities), now).unwrap();
        assert!(
            status == Status::AuthoritiesChanged && updated == good,
            "the certificate was replaced: {status}"
        );
    }

    #[test]
    fn certificates_are_valid_under_an_authority_before_and_after_its_renewal() {
        let now = SystemTime::now();
        let first = Authority::create(now).unwrap();
        let other = Authority::create(now).unwrap();
        let request = controllers(&["rds-csi"]);
        let (early, _) = first.keep_or_issue(&request, None, now + 2_600 * DAY).unwrap();
        // Another authority is trusted too.
        let mut stored = first.secret();
        stored.certificates += other.bundle();
        stored.authorities = stored.certificates.clone();
        let (kept, status) = Authority::open(&stored, None, now + 2_400 * DAY).unwrap();
        assert!(status == Status::Valid && kept.secret() == stored, "{status}");

        let late = now + 2_610 * DAY;
        let (renewed, status) = Authority::open(&stored, None, late).unwrap();
        assert!(matches!(status, Status::Invalid(_)), "{status}");
        assert!(renewed.bundle() != first.bundle() && renewed.bundle().contains(other.bundle().trim()));
        let (signed, _) = renewed.keep_or_issue(&request, None, late).unwrap();
        for certificate in [&early.certificates, &signed.certificates] {
            assert!(is_accepted(certificate, first.bundle(), late));
            assert!(is_accepted(certificate, renewed.bundle(), late));
        }
    }

    #[test]
    fn a_replaced_authority_stays_trusted_for_a_while() {
        let now = SystemTime::now();
        let old = Authority::create(now).unwrap();
        let request = controllers(&["rds-csi"]);
        let (early, _) = old.keep_or_issue(&request, None, now).unwrap();
        let stolen_at = now + 100 * DAY;
        let replacement = Some(Replacement { not_before: stolen_at, keep_old: DAY });

        let (new, status) = Authority::open(&old.secret(), replacement, stolen_at).unwrap();
        assert!(matches!(status, Status::Invalid(_)) && new.secret().key != old.secret().key, "{status}");
        let (late, status) = new.keep_or_issue(&request, Some(&early), stolen_at).unwrap();
        assert!(matches!(status, Status::Invalid(_)), "{status}");
        // Holders of the old files and of the new ones accept both certificates.
        for trusted in [old.bundle(), new.bundle()] {
            for shown in [&early, &late] {
                assert!(is_accepted(&shown.certificates, trusted, stolen_at));
            }
        }

        // The next runs change nothing until the old authority is no longer trusted.
        let (kept, status) = Authority::open(&new.secret(), replacement, stolen_at + DAY / 2).unwrap();
        assert!(status == Status::Valid && kept.secret() == new.secret(), "{status}");
        let after = stolen_at + DAY;
        let (alone, status) = Authority::open(&new.secret(), replacement, after).unwrap();
        assert_eq!(status, Status::AuthoritiesChanged);
        assert!(is_accepted(&late.certificates, alone.bundle(), after));
        assert!(!is_accepted(&early.certificates, alone.bundle(), after), "the stolen key is still accepted");
        let (kept, status) = Authority::open(&alone.secret(), replacement, after + DAY).unwrap();
        assert!(status == Status::Valid && kept.secret() == alone.secret(), "{status}");
    }

    #[test]
    fn the_error_about_an_unusable_authority_contains_no_key() {
        let now = SystemTime::now();
        let good = Authority::create(now).unwrap().secret();
        let other = Authority::create(now).unwrap().secret();
        let (leaf, _) =
            Authority::create(now).unwrap().keep_or_issue(&controllers(&["a"]), None, now).unwrap();
        for (stored, expected) in [
            (TlsSecret { certificates: "x".to_owned(), ..good.clone() }, "tls.crt"),
            (TlsSecret { key: format!("x{}", good.key), ..other.clone() }, "tls.key"),
            (TlsSecret { key: other.key, ..good.clone() }, "tls.key is not the key"),
            (leaf, "not the certificate of an authority"),
        ] {
            let error = format!("{:#}", Authority::open(&stored, None, now).err().unwrap());
            assert!(error.contains(expected), "{error}");
            let secret = stored.key.lines().nth(1).unwrap();
            assert!(!error.contains(secret));
        }
    }
}
