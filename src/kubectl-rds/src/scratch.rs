//! A namespace that exists only for one run of `check` or `bench`.
//!
//! A second process removes the namespace, so that Ctrl-C and a kill need no handler. If that one is lost too, the pods end at
//! their deadline, and a later run removes the namespace.

use std::io;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::kubectl::Kubectl;
use crate::objects::Object;

pub(crate) const REMOVE_COMMAND: &str = "remove-probes";
/// On the namespaces and pods, with the run's ID.
pub(crate) const LABEL: &str = "rds.csi.srvlab.io/check";
/// The default account of a new namespace appears only after a moment.
pub(crate) const ACCOUNT: &str = "probe";
/// A younger namespace may belong to a run of somebody else.
const LEFTOVER_AGE_SECONDS: i64 = 3_600;
/// A container that waits for one of these reasons will not start soon.
pub(crate) const STUCK: [&str; 5] = [
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
    "CreateContainerConfigError",
    "CreateContainerError",
];

pub(crate) struct Scratch<'a> {
    kubectl: &'a Kubectl,
    pub(crate) run: String,
    remover: Child,
}

impl<'a> Scratch<'a> {
    /// Creates the namespace, with this level of Pod Security.
    pub(crate) fn start(kubectl: &'a Kubectl, level: &str) -> Result<Self> {
        remove_leftovers(kubectl)?;
        let run = format!("{:x}", Timestamp::now().as_microsecond());
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(kubectl.flags())
            .args([REMOVE_COMMAND, &run])
            .stdin(Stdio::piped())
            .stdout(Stdio::null());
        // Out of the reach of Ctrl-C.
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let remover = command.spawn().context("cannot start the process that removes the probes")?;
        let scratch = Self { kubectl, run, remover };
        let labels = ["enforce", "warn", "audit"]
            .map(|mode| (format!("pod-security.kubernetes.io/{mode}"), json!(level)));
        scratch.create_namespace(&scratch.namespace(), Value::from_iter(labels))?;
        Ok(scratch)
    }

    pub(crate) fn namespace(&self) -> String {
        format!("rds-csi-check-{}", self.run)
    }

    pub(crate) fn create_namespace(&self, name: &str, mut labels: Value) -> Result<()> {
        labels[LABEL] = json!(self.run);
        let objects = [
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}),
            json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": ACCOUNT, "namespace": name}}),
        ];
        self.kubectl.create(&objects, &[]).context("cannot create a namespace for the probes")
    }
}

impl Drop for Scratch<'_> {
    /// `wait` closes the remover's input. The remover reports its own errors.
    fn drop(&mut self) {
        self.remover.wait().map(drop).unwrap_or_default();
    }
}

pub(crate) fn remove_at_end_of_input(kubectl: &Kubectl, run: &str) -> Result<()> {
    io::copy(&mut io::stdin(), &mut io::sink())?;
    let selector = format!("--selector={LABEL}={run}");
    // A user who may not list namespaces has not created any.
    match kubectl.run(&["delete", "namespaces", &selector, "--wait=false"]) {
        Err(error) if !error.to_string().contains("cannot list resource") => {
            Err(error
                .context(format!("cannot remove the probes; run `kubectl delete namespaces {selector}`")))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

fn remove_leftovers(kubectl: &Kubectl) -> Result<()> {
    let is_leftover = |namespace: &Object| {
        let created = namespace.metadata.creation_timestamp.parse::<Timestamp>();
        namespace.name().starts_with("rds-csi-check-")
            && created
                .is_ok_and(|time| Timestamp::now().duration_since(time).as_secs() > LEFTOVER_AGE_SECONDS)
    };
    for namespace in kubectl.list(&["namespaces", &format!("--selector={LABEL}")], is_leftover)? {
        kubectl.run(&["delete", "namespace", namespace.name(), "--ignore-not-found", "--wait=false"])?;
    }
    Ok(())
}
