//! `kubectl rds rollback`. It turns Kubernetes' names into volumes and snapshots, and changes no object.
//!
//! The ledger carries a rollback out, and recognises a repeated request. So the command can be repeated.

mod snapshots;
mod undo;
mod vm;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use proto::operator::v1::RolledBack;

use crate::kubectl::Kubectl;
use crate::objects::{Claim, PersistentVolume};
use crate::replacement::{self, Replacement, Source, Target};
use crate::{DRIVER, place, time};

#[derive(Debug, Subcommand)]
pub(crate) enum Subject {
    /// A PersistentVolumeClaim, back to a VolumeSnapshot
    #[command(alias = "persistentvolumeclaim")]
    Pvc(Options),
    /// All disks and the TPM and EFI state of a KubeVirt VM, back to a VirtualMachineSnapshot
    #[command(alias = "virtualmachine")]
    Vm {
        #[command(flatten)]
        options: Options,
        /// Leave this claim as it is; can be repeated
        #[arg(long, value_name = "CLAIM")]
        except: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The claim or the VM
    name: String,
    /// Its namespace [default: that of the context]
    #[arg(short, long)]
    namespace: Option<String>,
    /// The snapshot; without this and --undo, the snapshots are listed
    #[arg(long, value_name = "SNAPSHOT")]
    to: Option<String>,
    /// Go back to the data from before the last rollback
    #[arg(long, conflicts_with = "to")]
    undo: bool,
    /// Check everything, and show what would change; the claim or VM may still be in use
    #[arg(long)]
    dry_run: bool,
}

/// What a command is to change.
#[derive(Debug, Default)]
struct Plan {
    namespace: String,
    targets: Vec<Target>,
    /// What it leaves as it is, and why.
    notes: Vec<String>,
    /// The claims of an earlier rollback of which only others were undone.
    half_undone: Vec<String>,
}

pub(crate) fn run(kubectl: &Kubectl, subject: &Subject) -> Result<String> {
    let (Subject::Pvc(options) | Subject::Vm { options, .. }) = subject;
    let lists = options.to.is_none() && !options.undo;
    ensure!(!(lists && options.dry_run), "--dry-run: add --to SNAPSHOT or --undo");
    let (kind, plan) = match subject {
        Subject::Pvc(_) => {
            let claim = claim(kubectl, options.namespace.as_deref(), &options.name)?;
            if lists {
                return snapshots::of_claim(kubectl, &claim);
            }
            ("pvc", plan_of_claim(kubectl, &claim, options.to.as_deref()))
        }
        Subject::Vm { except, .. } => {
            let disks = vm::Disks::of(kubectl, options, except)?;
            match &options.to {
                Some(snapshot) => ("vm", disks.back_to(kubectl, snapshot)),
                None if lists => return snapshots::of_vm(kubectl, &disks.vm),
                None => ("vm", undo::plan(kubectl, &disks)),
            }
        }
    };
    carry_out(kubectl, plan.context("nothing was changed")?, kind, options)
}

fn claim(kubectl: &Kubectl, namespace: Option<&str>, name: &str) -> Result<Claim> {
    kubectl
        .get(&[&format!("pvc/{name}"), &format!("--namespace={}", namespace.unwrap_or_default())])?
        .with_context(|| format!("there is no claim {name} in {}", place(namespace)))
}

fn volume_of(kubectl: &Kubectl, claim: &Claim) -> Result<String> {
    let name = claim.name();
    ensure!(
        claim.status.phase == "Bound",
        "the claim {name} is not bound; `kubectl rds explain pvc` says why"
    );
    ensure!(!claim.is_being_deleted(), "the claim {name} is being deleted");
    let volume: PersistentVolume =
        kubectl.get(&[&format!("pv/{}", claim.spec.volume_name)])?.unwrap_or_default();
    ensure!(volume.is_of_driver(), "the claim {name} has no volume of {DRIVER}");
    Ok(volume.spec.csi.volume_handle)
}

/// Without a snapshot, the undoing.
fn plan_of_claim(kubectl: &Kubectl, claim: &Claim, snapshot: Option<&str>) -> Result<Plan> {
    let volume = volume_of(kubectl, claim)?;
    let source = match snapshot {
        Some(name) => snapshots::source(kubectl, claim, name, claim.name())?,
        None => Source::Undo(None),
    };
    let targets = vec![Target { claim: claim.name().to_owned(), volume, source }];
    Ok(Plan { namespace: claim.namespace().to_owned(), targets, ..Plan::default() })
}

fn carry_out(kubectl: &Kubectl, plan: Plan, kind: &str, options: &Options) -> Result<String> {
    let Plan { namespace, targets, notes, half_undone } = plan;
    let controller = kubectl.controller()?;
    let replacement = Replacement { kubectl, controller: &controller, namespace: &namespace, targets };
    let planned = replacement.plan().context("nothing was changed")?;
    let is_repeated = |one: &RolledBack| one.state == "unchanged";
    // A volume that was used since would go back to the snapshot by itself.
    if planned.iter().all(is_repeated) || options.undo && planned.iter().any(is_repeated) {
        ensure!(
            half_undone.is_empty(),
            "nothing was changed: only a part of the VM's rollback was undone; run `kubectl rds rollback pvc --undo` for {}",
            half_undone.join(", ")
        );
        return Ok(format!(
            "Nothing was changed: this is done already, and {} was not used since.\n",
            options.name
        ));
    }
    let in_use = replacement::refuse_users(&replacement.users(&planned)?);
    let (outcome, last) = if options.dry_run {
        let warning = in_use.err().map(|error| format!(" It is {error}.")).unwrap_or_default();
        (planned, format!("Nothing was changed.{warning}"))
    } else {
        in_use.context("nothing was changed")?;
        let undo = format!("kubectl rds rollback {kind} {} -n {namespace} --undo", options.name);
        let last =
            if options.undo { "The rollback is undone.".to_owned() } else { format!("To undo this: {undo}") };
        (replacement.apply()?, last)
    };
    let rows = replacement.targets.iter().zip(&outcome).map(|(target, one)| row(&namespace, target, one));
    Ok(Vec::from_iter(rows.chain(notes).chain([last])).join("\n") + "\n")
}

fn row(namespace: &str, target: &Target, outcome: &RolledBack) -> String {
    let verb = match outcome.state.as_str() {
        "planned" => "would get",
        "running" => "is getting",
        _ => "has",
    };
    let source = outcome.source_unix_ms.map_or_else(|| outcome.source.clone(), |ms| time(ms).to_string());
    let mut row = format!("{namespace}/{} {verb} the data of {source}", target.claim);
    if outcome.grows {
        row += ", from before an expansion, and keeps its size";
    }
    if !outcome.kept_entry_id.is_empty() {
        row += &format!("; the replaced data is the entry {} of the trash", outcome.kept_entry_id);
    }
    row
}
