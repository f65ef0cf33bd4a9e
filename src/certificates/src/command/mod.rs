//! `rds-csi certificates`: creates and renews the certificates of a cluster, as Secrets (docs/design.md,
//! Security).
//!
//! Valid certificates are kept. Concurrent runs are safe: a Secret is written only if it has not changed
//! since it was read, otherwise it is read and checked again. Keys are never printed.

mod authority;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow, bail};
use clap::Args;
use commands::Failure;
use commands::output::print_progress;
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use observer::{Secrets, StoredSecret, WriteError};
use rustls::pki_types::DnsName;
use tokio::time::Instant;

use crate::Owner;
use authority::{Authority, CertificateRequest, Replacement, Status, TlsSecret};

/// The keys in each Secret, as in `kubernetes.io/tls` and cert-manager.
const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";
const AUTHORITIES: &str = "ca.crt";
const WEBHOOK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often to try to write a Secret that another client keeps changing.
const WRITE_ATTEMPTS: usize = 3;

#[derive(Debug, Args)]
#[command(after_long_help = "Example:
  rds-csi certificates --namespace storage --ca-secret rds-csi-ca --controller-secret rds-csi-controller-tls \\
      --operator-secret rds-csi-operator-tls --replicas rds-csi-controller --dns rds-csi-controller.storage.svc")]
pub struct CertificatesArguments {
    /// Namespace of the Secrets
    #[arg(long, value_name = "NAMESPACE")]
    namespace: String,
    /// Secret of the certificate authority, with its key
    #[arg(long, value_name = "NAME")]
    ca_secret: String,
    /// Secret of the controllers
    #[arg(long, value_name = "NAME")]
    controller_secret: String,
    /// Secret of the operator `admin`, for `rds-csi ctl`
    #[arg(long, value_name = "NAME")]
    operator_secret: String,
    /// Secret of another operator, for `rds-csi ctl` under that person's name; may be repeated
    #[arg(long, value_name = "PERSON=SECRET", value_parser = parse_operator)]
    operator: Vec<(String, String)>,
    /// Replace an authority that was created before this time (RFC 3339), for example after its key was
    /// stolen
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    authority_not_before: Option<SystemTime>,
    /// How long a replaced authority stays trusted, in hours
    #[arg(long, value_name = "HOURS", default_value_t = 24, value_parser = clap::value_parser!(u32).range(1..=8_760))]
    old_authority_hours: u32,
    /// Secret of the nodes, with the authority's certificate but no key, because a node can read what its
    /// pods mount
    #[arg(long, value_name = "NAME")]
    node_secret: Option<String>,
    /// StatefulSet of the controllers, whose pods use the certificate
    #[arg(long, value_name = "NAME", default_value = "rds-csi-controller")]
    replicas: String,
    /// DNS name at which others, such as the API server, reach the controllers; may be repeated
    #[arg(long, value_name = "NAME", required = true)]
    dns: Vec<String>,
    /// Name of a validating or mutating webhook configuration that has to trust the authority; may be
    /// repeated
    #[arg(long, value_name = "NAME")]
    webhook: Vec<String>,
    /// How long to wait for missing webhook configurations, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    wait: u64,
    /// Use a simulated API server instead of the pod's cluster
    #[arg(long, hide = true, value_name = "URL")]
    simulated_api_server: Option<String>,
}

fn parse_operator(text: &str) -> Result<(String, String), String> {
    let (person, secret) =
        text.split_once('=').ok_or("use PERSON=SECRET, such as ada=rds-csi-operator-ada-tls")?;
    if DnsName::try_from(person).is_err() || secret.is_empty() {
        return Err(
            "PERSON may have letters, digits and hyphens; SECRET has to be the name of a Secret".to_owned()
        );
    }
    Ok((person.to_owned(), secret.to_owned()))
}

/// Refuses a time in the future: each run until then would replace the authority again.
fn parse_past_time(text: &str) -> Result<SystemTime, String> {
    let time: Timestamp =
        text.parse().map_err(|error| format!("{error}; use a time such as 2026-12-20T12:00:00Z"))?;
    let time = SystemTime::try_from(time).map_err(|error| error.to_string())?;
    if time > SystemTime::now() { Err("the time is in the future".to_owned()) } else { Ok(time) }
}

impl CertificatesArguments {
    fn replacement(&self) -> Option<Replacement> {
        let keep_old = Duration::from_secs(u64::from(self.old_authority_hours) * 3_600);
        self.authority_not_before.map(|not_before| Replacement { not_before, keep_old })
    }

    fn mistakes(&self) -> Vec<String> {
        let named = self.dns.iter().map(|name| ("--dns", name)).chain([("--replicas", &self.replicas)]);
        let wrong = named.filter(|(_, name)| DnsName::try_from(name.as_str()).is_err());
        let mut mistakes: Vec<String> =
            wrong.map(|(flag, name)| format!("{flag}: {name:?} is not a DNS name")).collect();
        let secrets: Vec<_> = [&self.ca_secret, &self.controller_secret, &self.operator_secret]
            .into_iter()
            .chain(&self.node_secret)
            .chain(self.operator.iter().map(|(_, secret)| secret))
            .collect();
        if secrets.iter().enumerate().any(|(index, name)| secrets[..index].contains(name)) {
            mistakes.push(
                "--ca-secret, --controller-secret, --operator-secret, --node-secret, --operator: use different names"
                    .to_owned(),
            );
        }
        mistakes
    }
}

/// Creates, renews or keeps each Secret, then updates the webhook configurations. Prints what it did.
pub async fn run(arguments: &CertificatesArguments) -> Result<(), Failure> {
    let mistakes = arguments.mistakes();
    if !mistakes.is_empty() {
        return Err(Failure::Usage(mistakes));
    }
    let client = match &arguments.simulated_api_server {
        Some(url) => observer::connect_anonymously(url),
        None => observer::connect(),
    };
    let client = client.context("cannot connect to the Kubernetes API")?;
    let secrets = Secrets::new(client.clone(), &arguments.namespace);
    let date = observer::date_of_api_server(&client).await.context("cannot check this machine's clock")?;
    let now = agreed_time(SystemTime::now(), date.as_deref());
    let replacement = arguments.replacement();
    if replacement.is_some_and(|replacement| replacement.not_before > now) {
        let mistake = "--authority-not-before: by the API server's clock, the time is in the future";
        return Err(Failure::Usage(vec![mistake.to_owned()]));
    }

    let authority = update(&secrets, &arguments.ca_secret, |stored| {
        let (authority, status) = match stored {
            Some(stored) => Authority::open(&parse(stored), replacement, now).with_context(|| {
                format!(
                    "Secret {} does not contain a usable authority. To create a new one, delete the Secret and \
                     run this again; connections fail until every program has its new certificate",
                    arguments.ca_secret
                )
            })?,
            None => (Authority::create(now)?, Status::Missing),
        };
        let secret = authority.secret();
        Ok((authority, secret, status))
    })
    .await?;
    let dns = std::iter::once(proto::SERVER_NAME.to_owned()).chain(arguments.dns.iter().cloned());
    let controllers =
        CertificateRequest { owner: Owner::Replica(arguments.replicas.clone()), dns: dns.collect() };
    let operator =
        |person: &str| CertificateRequest { owner: Owner::Operator(person.to_owned()), dns: Vec::new() };
    let operators = arguments.operator.iter().map(|(person, secret)| (secret, operator(person)));
    let all = [(&arguments.controller_secret, controllers), (&arguments.operator_secret, operator("admin"))];
    for (name, request) in all.into_iter().chain(operators) {
        update(&secrets, name, |stored| {
            let (secret, status) = authority.keep_or_issue(&request, stored.map(parse).as_ref(), now)?;
            Ok(((), secret, status))
        })
        .await?;
    }
    if let Some(name) = &arguments.node_secret {
        let without_key = TlsSecret { key: String::new(), ..authority.secret() };
        update(&secrets, name, |stored| {
            let status = match stored.map(parse) {
                None => Status::Missing,
                Some(stored) if stored == without_key => Status::Valid,
                Some(_) => Status::AuthoritiesChanged,
            };
            Ok(((), without_key.clone(), status))
        })
        .await?;
    }
    let end = Instant::now() + Duration::from_secs(arguments.wait);
    for name in &arguments.webhook {
        trust(&client, name, authority.bundle(), end).await?;
    }
    Ok(())
}

/// The job may run on any node. If that node's clock is wrong, the API server's `Date` decides.
fn agreed_time(own: SystemTime, date: Option<&str>) -> SystemTime {
    const TOLERANCE: Duration = Duration::from_secs(60);
    let Some(Ok(date)) = date.map(|date| DateTimeParser::new().parse_timestamp(date)) else { return own };
    let Ok(theirs) = SystemTime::try_from(date) else { return own };
    let difference = own.duration_since(theirs).unwrap_or_else(|behind| behind.duration());
    if difference <= TOLERANCE {
        return own;
    }
    eprintln!(
        "warning: this machine's clock is {} s off the API server's; using {date}",
        difference.as_secs()
    );
    theirs
}

/// Makes the API server trust the webhooks of this name. An installation may create the validating and the
/// mutating configuration later, one after the other: waits for both until `end`, then accepts one.
async fn trust(client: &observer::Client, name: &str, bundle: &str, end: Instant) -> anyhow::Result<()> {
    loop {
        let found = observer::trust_webhooks(client, name, bundle.as_bytes()).await?;
        let (count, is_late) = (found.iter().sum::<usize>(), Instant::now() + WEBHOOK_POLL_INTERVAL > end);
        if count > 0 && (is_late || !found.contains(&0)) {
            print_progress(&format!("webhook configuration {name}: {count} webhooks trust the authority\n"));
            return Ok(());
        }
        if is_late {
            bail!(
                "there is no webhook configuration {name}, or it has no webhooks; \
                 create it, then run this again"
            );
        }
        tokio::time::sleep(WEBHOOK_POLL_INTERVAL).await;
    }
}

/// Missing entries become empty texts, which are invalid.
fn parse(stored: &StoredSecret) -> TlsSecret {
    let text = |key| String::from_utf8_lossy(stored.get(key).unwrap_or_default()).into_owned();
    TlsSecret { certificates: text(CERTIFICATE), key: text(KEY), authorities: text(AUTHORITIES) }
}

/// Reads a Secret, lets `check` decide on its content, and writes that content unless the stored one is
/// valid.
async fn update<T>(
    secrets: &Secrets,
    name: &str,
    check: impl Fn(Option<&StoredSecret>) -> anyhow::Result<(T, TlsSecret, Status)>,
) -> anyhow::Result<T> {
    for _ in 0..WRITE_ATTEMPTS {
        let stored = secrets.read(name).await?;
        let (result, secret, status) = check(stored.as_ref())?;
        let expiry = authority::expiry(&secret.certificates)?;
        if matches!(status, Status::Valid) {
            print_progress(&format!("Secret {name}: unchanged, valid until {expiry}\n"));
            return Ok(result);
        }
        let files = BTreeMap::from([
            (CERTIFICATE, secret.certificates.into_bytes()),
            (KEY, secret.key.into_bytes()),
            (AUTHORITIES, secret.authorities.into_bytes()),
        ]);
        match secrets.write(name, stored, &files).await {
            Ok(()) => {
                print_progress(&format!("Secret {name}: written ({status}), valid until {expiry}\n"));
                return Ok(result);
            }
            Err(WriteError::Raced(_)) => {}
            Err(error @ WriteError::Refused { .. }) => return Err(anyhow!(error)),
        }
    }
    bail!(
        "Secret {name} was changed by another client during each of {WRITE_ATTEMPTS} attempts; run this again"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_server_overrules_a_wrong_clock() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for (own, agreed) in [(0, 86_400), (86_410, 86_410), (900_000, 86_400)] {
            assert_eq!(agreed_time(at(own), Some("Fri, 02 Jan 1970 00:00:00 GMT")), at(agreed));
            assert_eq!(agreed_time(at(own), None), at(own));
        }
    }
}
