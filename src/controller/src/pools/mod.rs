//! The appliances in this replica's settings. Each has its own client and its own loops, so none waits for another one.
//!
//! - `roster`: whether the replicas have the same appliances, and all that the ledger needs
//! - `monitor`: each appliance's health and free space
//! - `choices`: the volumes that this replica has placed, and that the ledger may not have yet
//! - `forecast`: the VMs whose next snapshot would be refused
//! - `early_removals`: what their trash has lost before its time
//! - `versions`: the versions of the program on their servers
//! - `appliance`, `export_check`: what requests ask an appliance
//! - `ownership`: whether this cluster may change the pool
//! - `executor`, `comparison`, `orphans`, `admission`, `expiry`: the leader's tasks on each appliance
//! - `problems`: their failures, as the ledger stores them

pub(crate) mod admission;
pub(crate) mod appliance;
pub(crate) mod choices;
pub(crate) mod comparison;
pub(crate) mod descriptions;
mod early_removals;
pub(crate) mod executor;
pub(crate) mod expiry;
pub(crate) mod export_check;
pub(crate) mod forecast;
pub(crate) mod monitor;
pub(crate) mod orphans;
pub(crate) mod ownership;
pub(crate) mod problems;
pub(crate) mod roster;
mod versions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use backend::{Backend, BackendError, Site};
use csi::Topology;
use csi::parse::ClassDefaults;
use state_machine::{ApplianceName, Severity, State, Topic};
use tokio::sync::watch;
use tonic::Status;

use crate::config::{ControllerConfig, NamedAppliance};
use crate::leading::Leading;
use crate::metrics::{ApplianceMetrics, Metrics};
use crate::pair::Servers;
use crate::pools::executor::{MadeExports, StepRunner};
use choices::Choices;
use early_removals::EarlyRemovals;
use forecast::Forecast;
use monitor::Monitor;

pub(crate) struct Appliance {
    pub(crate) name: ApplianceName,
    pub(crate) settings: NamedAppliance,
    pub(crate) defaults: ClassDefaults,
    /// The nodes that can reach it.
    pub(crate) topology: Topology,
    /// For reads on any replica: no term begins in its client.
    pub(crate) reader: StepRunner,
    pub(crate) leading: Leading,
    /// The highest term on the appliance; `None` while it is not known to answer.
    pub(crate) fence: watch::Sender<Option<u64>>,
    pub(crate) made_exports: MadeExports,
    pub(crate) monitor: Monitor,
    forecast: Forecast,
    early_removals: EarlyRemovals,
    /// `None` unless its pool is mirrored.
    pub(crate) pair: Option<Servers>,
    pub(crate) metrics: ApplianceMetrics,
    /// For the remedies in messages.
    pub(crate) site: Site,
    /// Its server is known to be of a release before 0.4.0.
    is_old: AtomicBool,
    /// Its name for messages, if they show one.
    pub(crate) label: Option<ApplianceName>,
}

impl Appliance {
    pub(crate) fn backend(&self) -> &Backend {
        &self.reader.backend
    }

    pub(crate) fn named(&self, error: BackendError) -> BackendError {
        error.framed(&self.prefix(), &self.note())
    }

    /// A message that begins with the appliance's name, if there is a need.
    pub(crate) fn about(&self, message: String) -> String {
        self.prefix() + &message + &self.note()
    }

    pub(crate) fn prefix(&self) -> String {
        self.label.as_ref().map(|label| format!("appliances.{label}: ")).unwrap_or_default()
    }

    /// What has to follow a message that may quote the server; usually nothing.
    pub(crate) fn note(&self) -> String {
        if self.is_old.load(Ordering::Relaxed) { self.site.note_for_old_server() } else { String::new() }
    }

    /// The first of the leader's errors about these topics.
    pub(crate) fn error_about(&self, ledger: &State, topics: &[Topic]) -> Option<String> {
        let findings = ledger.appliance(&self.name).findings;
        let mut found = topics.iter().filter_map(|topic| findings.get(topic));
        found.find(|finding| finding.severity == Severity::Error).map(|finding| finding.message.clone())
    }

    pub(crate) fn status_of(&self, error: BackendError) -> Status {
        crate::pools::appliance::status_of(&self.named(error))
    }
}

/// Clones share the appliances. There is at least one.
#[derive(Clone)]
pub(crate) struct Appliances {
    all: Arc<BTreeMap<ApplianceName, Arc<Appliance>>>,
    leading: Leading,
    pub(crate) choices: Arc<Choices>,
}

impl Appliances {
    /// `open` returns a client for an appliance, which connects on demand.
    pub(crate) fn open<E>(
        config: &ControllerConfig,
        metrics: &Metrics,
        open: impl Fn(&ApplianceName, &NamedAppliance, &ApplianceMetrics) -> Result<(Backend, Topology), E>,
    ) -> Result<Self, E> {
        let leading = Leading::default();
        let one = |(name, settings): (ApplianceName, NamedAppliance)| {
            let metrics = metrics.of_appliance(&name, &settings.login.address);
            let (backend, topology) = open(&name, &settings, &metrics)?;
            let pair = settings.login.pair.clone().zip(backend.pair.clone());
            let appliance = Appliance {
                name: name.clone(),
                site: Site::of_login(&settings.login.user, pair.is_some()),
                is_old: AtomicBool::new(false),
                pair: pair.map(|(config, logins)| Servers::new(config, logins)),
                defaults: settings.class_defaults(),
                topology,
                reader: StepRunner { backend, nqn_prefix: settings.volumes.nqn_prefix.clone() },
                leading: leading.clone(),
                fence: watch::Sender::new(None),
                made_exports: MadeExports::default(),
                monitor: Monitor::default(),
                forecast: Forecast::default(),
                early_removals: EarlyRemovals::default(),
                metrics,
                settings,
                label: config.shows_appliance_names().then(|| name.clone()),
            };
            Ok((name, Arc::new(appliance)))
        };
        let all = Arc::new(config.all_appliances().into_iter().map(one).collect::<Result<_, E>>()?);
        Ok(Self { all, leading, choices: Arc::default() })
    }

    pub(crate) fn leading(&self) -> &Leading {
        &self.leading
    }

    /// In the order of their names.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<Appliance>> + Clone {
        self.all.values()
    }

    pub(crate) fn get(&self, name: &ApplianceName) -> Option<&Arc<Appliance>> {
        self.all.get(name)
    }

    /// For a request about a volume or a snapshot of that appliance.
    pub(crate) fn require(&self, name: &ApplianceName) -> Result<&Arc<Appliance>, Status> {
        self.get(name).ok_or_else(|| Status::failed_precondition(roster::describe_missing(name)))
    }

    /// The error of `one`, if waiting for it would delay the work on an appliance that has none.
    pub(crate) fn error_in_the_way(
        &self,
        one: &Appliance,
        ledger: &State,
        topics: &[Topic],
    ) -> Option<String> {
        let error = one.error_about(ledger, topics)?;
        self.iter().any(|other| other.error_about(ledger, topics).is_none()).then_some(error)
    }

    /// Only for what releases have promised to the users of one appliance: `GetCapacity` passes on its own answer, RouterOS is
    /// not polled, and a backup that names no appliance means this one.
    pub(crate) fn are_several(&self) -> bool {
        self.all.len() > 1
    }

    /// The default appliance, or else the first one.
    pub(crate) fn main(&self) -> Option<&Arc<Appliance>> {
        self.get(&ApplianceName::default()).or_else(|| self.iter().next())
    }

    /// For messages.
    pub(crate) fn names(&self) -> String {
        join(self.iter())
    }
}

/// The names of some appliances, for messages.
pub(crate) fn join<'a>(appliances: impl IntoIterator<Item = &'a Arc<Appliance>>) -> String {
    Vec::from_iter(appliances.into_iter().map(|one| one.name.as_str())).join(", ")
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use backend::{MemoryAppliance, Remedy};

    use super::*;

    #[test]
    fn remedies_name_a_further_pool_also_if_it_is_the_only_appliance() {
        let text = r#"
            data_dir = "/nowhere"
            listen = "127.0.0.1:1"
            csi_socket = "/nowhere/csi.sock"
            peers = []
            tls = { ca = "/nowhere/ca.pem", cert = "/nowhere/cert.pem", key = "/nowhere/key.pem" }
            appliance = { kind = "linux", address = "192.0.2.2", user = "rds-csi-large", private_key_file = "/key" }
            volumes = { nvme_address = "192.0.2.2", volume_path = "/volumes" }
        "#;
        let config = ControllerConfig::parse_unchecked(text).unwrap();
        let metrics = Metrics::new(config.shows_appliance_names()).unwrap();
        let Ok(appliances) = Appliances::open::<Infallible>(&config, &metrics, |_, _, _| {
            Ok((MemoryAppliance::new(0).connect().into(), Topology::default()))
        });
        let only = appliances.main().unwrap();
        assert_eq!(
            only.about(only.site.command(Remedy::Check)),
            "`rds-csi storage-server --pool large check`"
        );
    }
}
