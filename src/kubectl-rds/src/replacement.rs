//! Gives bound claims other data through `ctl rollback`: all of them, or none. No object in Kubernetes changes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use proto::operator::v1::{RollbackReply, RolledBack};

use crate::kubectl::{self, Controller, Kubectl};
use crate::objects::Pod;

const PLAN_LIMIT: Duration = Duration::from_secs(25);
/// The copy of a large, fragmented volume takes minutes.
const LIMIT: Duration = Duration::from_secs(600);
/// After any other failure, the leader may still carry the request out.
const REFUSALS: [&str; 4] = ["FAILED_PRECONDITION", "NOT_FOUND", "INVALID_ARGUMENT", "RESOURCE_EXHAUSTED"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    /// The handle of a snapshot of this volume.
    Own(String),
    /// A snapshot or an entry of the trash that Kubernetes' names tie to the claim, although it may be of an earlier volume.
    Related(String),
    /// What the claim had before its last rollback. The entry is named if the claim has got another volume since.
    Undo(Option<String>),
}

#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) claim: String,
    pub(crate) volume: String,
    pub(crate) source: Source,
}

pub(crate) struct Replacement<'a> {
    pub(crate) kubectl: &'a Kubectl,
    pub(crate) controller: &'a Controller<'a>,
    pub(crate) namespace: &'a str,
    pub(crate) targets: Vec<Target>,
}

impl Replacement<'_> {
    /// Fails as the real request would, except for attachments. The result has the order of the targets.
    pub(crate) fn plan(&self) -> Result<Vec<RolledBack>> {
        self.request(PLAN_LIMIT, &["--dry-run", "--assume-detached"])
    }

    /// The pods and VMs that keep the planned volumes attached. Those that only wait for a volume are in nobody's way.
    pub(crate) fn users(&self, plan: &[RolledBack]) -> Result<BTreeSet<String>> {
        let attached = self.targets.iter().zip(plan).filter(|(_, planned)| !planned.node_ids.is_empty());
        users(
            self.kubectl,
            self.namespace,
            &Vec::from_iter(attached.map(|(target, _)| target.claim.as_str())),
        )
    }

    /// Kubernetes detaches a volume some seconds after its last pod has ended. The ledger refuses one that is still attached.
    pub(crate) fn apply(&self) -> Result<Vec<RolledBack>> {
        kubectl::wait(kubectl::patience(), || {
            let plan = self.plan()?;
            refuse_users(&self.users(&plan)?)?;
            Ok(plan.iter().all(|planned| planned.node_ids.is_empty()))
        })?;
        self.request(LIMIT, &[]).map_err(|error| {
            if REFUSALS.iter().any(|code| error.to_string().contains(code)) {
                return error;
            }
            error.context("the leader may still be at work; repeat the command to complete it")
        })
    }

    fn request(&self, limit: Duration, flags: &[&str]) -> Result<Vec<RolledBack>> {
        let arguments = Vec::from_iter(self.targets.iter().flat_map(Target::arguments));
        let mut words = vec!["rollback"];
        words.extend(arguments.iter().map(String::as_str).chain(flags.iter().copied()));
        let reply: RollbackReply = self.controller.ctl_within(limit, &words)?;
        ensure!(reply.volumes.len() == self.targets.len(), "`ctl rollback` has not answered for each volume");
        Ok(reply.volumes)
    }
}

impl Target {
    fn arguments(&self) -> Vec<String> {
        let volume = &self.volume;
        match &self.source {
            Source::Own(id) => vec![format!("{volume}={id}")],
            Source::Related(id) => vec![format!("{volume}={id}"), format!("--of-any-volume={volume}")],
            Source::Undo(None) => vec![format!("{volume}=undo")],
            Source::Undo(Some(entry)) => vec![format!("{volume}=undo:{entry}")],
        }
    }
}

/// The pods and VMs that have one of the claims.
pub(crate) fn users(kubectl: &Kubectl, namespace: &str, claims: &[&str]) -> Result<BTreeSet<String>> {
    if claims.is_empty() {
        return Ok(BTreeSet::new());
    }
    let is_user = |pod: &Pod| claims.iter().any(|claim| pod.uses(claim));
    let name = |pod: &Pod| match pod.annotation("kubevirt.io/domain") {
        Some(vm) => format!("VM {vm}"),
        None => format!("pod {}", pod.name()),
    };
    Ok(kubectl.list(&["pods", &format!("--namespace={namespace}")], is_user)?.iter().map(name).collect())
}

pub(crate) fn refuse_users(users: &BTreeSet<String>) -> Result<()> {
    ensure!(
        users.is_empty(),
        "in use by {}; stop that, and repeat the command. Pause a GitOps tool that would start it again",
        Vec::from_iter(users.iter().map(String::as_str)).join(", ")
    );
    Ok(())
}
