//! Fills the new ledger with `ctl restore` and `ctl rebuild`, and ends the order if nothing is left over.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use proto::operator::v1::{RestoreReply, TakeInReply, TakeInRow};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::facts::{Facts, Leave};
use super::{order, status};
use crate::kubectl::{self, Kubectl};
use crate::objects::{PersistentVolume, SNAPSHOT_CONTENTS};
use crate::{DRIVER, json, say};

/// The longest that `ctl` accepts.
const IMPORT_LIMIT: Duration = Duration::from_secs(3_600);
/// A node plugin tries the controllers again within seconds.
const NODES_PATIENCE: Duration = Duration::from_secs(90);
/// The leader has the findings from before the import until it compares the pools with the ledger again.
const FINDINGS_PATIENCE: Duration = Duration::from_secs(60);

pub(super) struct Import<'a> {
    pub(super) kubectl: &'a Kubectl,
    pub(super) facts: &'a Facts,
    pub(super) leave: &'a Leave,
    /// Their VolumeAttachments do not count, and their exports end.
    pub(super) nodes_off: &'a [String],
    /// Then all exports without a VolumeAttachment end. Otherwise such an export may be that of a running pod.
    pub(super) is_new_cluster: bool,
}

impl Import<'_> {
    fn ctl<T: DeserializeOwned + Default>(&self, words: &[&str], file: &[u8]) -> Result<T> {
        let output = self.kubectl.controller()?.ctl_with_file(IMPORT_LIMIT, words, file)?;
        json::parse("the output of `ctl`", serde_json::from_slice(&output).context("ctl printed no JSON")?)
    }

    /// A backup that does not fit is passed over: the rebuild needs none.
    pub(super) fn restore(&self, pool: &str) -> Result<()> {
        self.adopt_pairs()?;
        let backup = self.kubectl.controller()?.ctl_with_file(
            IMPORT_LIMIT,
            &["backup", "--from-pool", pool, "-"],
            &[],
        );
        let backup = backup.context("cannot fetch the backup; --without-backup does without it")?;
        let checked: RestoreReply = match self.ctl(&["restore", "--dry-run", "-"], &backup) {
            Err(error) if error.to_string().contains("INVALID_ARGUMENT") => {
                return say(&format!("Not restored: {error}"));
            }
            checked => checked?,
        };
        if !checked.refusal.is_empty() {
            // An earlier run has got further.
            let is_done = status(self.kubectl)?.reply.volumes > 0;
            return if is_done { Ok(()) } else { say(&format!("Not restored: {}", checked.refusal)) };
        }
        let restored: RestoreReply =
            self.ctl(&["restore", "-"], &backup).context("the restore; --without-backup does without it")?;
        say(&format!(
            "Restored the backup of pool {pool}. Volumes in it: {}.",
            restored.volumes.len() as u64 + restored.unlisted_volumes
        ))
    }

    /// Returns the rows of the last import of each pool.
    pub(super) fn rebuild(&self) -> Result<Vec<TakeInRow>> {
        self.adopt_pairs()?;
        say("Waiting for the nodes' reports.")?;
        kubectl::wait(Instant::now() + NODES_PATIENCE, || {
            let plan = self.rebuild_once(&[])?;
            Ok(!plan.rows.iter().flat_map(|row| &row.reasons).any(|why| why.contains("node ")))
        })?;
        let mut flags = vec!["--apply", "--allow-refused"];
        let former_nodes = format!("--former-nodes={}", self.nodes_off.join(","));
        if !self.nodes_off.is_empty() {
            flags.extend(["--end-former-exports", &former_nodes]);
        } else if self.is_new_cluster {
            flags.push("--end-former-exports");
        }
        let TakeInReply { mut rows, warnings, .. } = self.rebuild_once(&flags)?;
        let is_in_plan =
            |warning: &str| ["another cluster", "is left alone"].iter().any(|part| warning.contains(part));
        warnings.iter().filter(|one| !is_in_plan(one)).try_for_each(|warning| say(warning))?;
        // Among several pools, one without PersistentVolumes is taken over only by its name.
        for pool in self.facts.pools.iter().filter(|_| self.facts.pools.len() > 1) {
            if rows.iter().all(|row| row.appliance != pool.name) {
                rows.extend(self.rebuild_once(&[&flags[..], &["--pool", &pool.name]].concat())?.rows);
            }
        }
        Ok(rows)
    }

    fn rebuild_once(&self, flags: &[&str]) -> Result<TakeInReply> {
        let mut objects = self.kubectl.list_json(&["persistentvolumes,volumeattachments"])?;
        objects.retain(|one| !self.nodes_off.iter().any(|node| one["spec"]["nodeName"] == *node));
        let contents: Option<Value> = self.kubectl.get_custom(&[SNAPSHOT_CONTENTS])?;
        objects.extend(contents.and_then(|list| list["items"].as_array().cloned()).unwrap_or_default());
        objects.retain(|one| {
            [&one["spec"]["csi"]["driver"], &one["spec"]["attacher"], &one["spec"]["driver"]]
                .contains(&&json!(DRIVER))
        });
        let file = json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string();
        self.ctl(&[&["rebuild", "--from-json=-", "--drop-deleted"], flags].concat(), file.as_bytes())
    }

    /// No data is changed by that, and the checks of the command have shown that the former cluster is gone.
    ///
    /// Returns a warning for each pair that is left. The import needs only a primary that serves, and other pools must not wait
    /// for a standby.
    fn adopt_pairs(&self) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        if self.facts.pools.iter().all(|pool| pool.servers.len() < 2) {
            return Ok(warnings);
        }
        for pool in status(self.kubectl)?.appliances {
            if pool.pair.is_some_and(|pair| pair.problem.contains("follows another cluster")) {
                let (name, words) = (&pool.name, ["pair", "adopt", "--pool", &pool.name]);
                match self.kubectl.controller()?.ctl_within::<Value>(Duration::from_secs(90), &words) {
                    Ok(_) => say(&format!("The pair {name} follows this cluster now."))?,
                    Err(error) => warnings.push(format!(
                        "warning: the pair {name} does not follow this cluster yet: {error}\nIt does so by itself once both servers \
                         answer. If one is lost, see `kubectl rds pair --pool {name}`"
                    )),
                }
            }
        }
        Ok(warnings)
    }

    /// Fails, and leaves the requests held back, while a volume is refused that may be in use.
    pub(super) fn finish(&self, rows: &[TakeInRow]) -> Result<()> {
        let (refused, taken): (Vec<_>, Vec<_>) = rows.iter().partition(|row| row.verdict == "refused");
        for row in &taken {
            row.warnings.iter().try_for_each(|warning| say(&format!("{}: {warning}", row.volume_id)))?;
        }
        let is_left = |row: &TakeInRow| {
            let is_deleted =
                row.size_bytes == 0 && self.facts.objects.get(&row.volume_id).is_some_and(is_released);
            self.leave.names(&row.volume_id) || (row.has_no_object && self.leave.unclaimed) || is_deleted
        };
        let line = |row: &&TakeInRow| format!("{}: {}", row.volume_id, row.reasons.join("; "));
        let (left, open): (Vec<_>, Vec<_>) = refused.into_iter().partition(|row| is_left(row));
        let is_about_node = open.iter().flat_map(|row| &row.reasons).any(|why| why.contains("node "));
        let of_nodes =
            if is_about_node { ". For a node that is gone, `recover-ledger` has --node-is-off" } else { "" };
        ensure!(
            open.is_empty(),
            "these volumes are refused, so Kubernetes' requests are still held back. Correct each, or name it with --leave{of_nodes}\n{}",
            Vec::from_iter(open.iter().map(line)).join("\n")
        );
        left.iter().try_for_each(|row| say(&format!("Left out: {}", line(row))))?;
        self.adopt_pairs()?.iter().try_for_each(|warning| say(warning))?;
        end(self.kubectl, &self.facts.namespace)
    }
}

/// Its claim is gone.
pub(super) fn is_released(object: &PersistentVolume) -> bool {
    ["Released", "Failed"].contains(&object.status.phase.as_str())
}

/// Ends the order, and prints the last line of a command. It fails while the cluster has an error.
pub(super) fn end(kubectl: &Kubectl, namespace: &str) -> Result<()> {
    let reply = order::end(kubectl, namespace)?.reply;
    let (volumes, attachments) = (reply.volumes, reply.attachments);
    say(&format!(
        "The controllers answer Kubernetes again. Volumes: {volumes}, attachments: {attachments}."
    ))?;
    let mut errors = Vec::new();
    kubectl::wait(Instant::now() + FINDINGS_PATIENCE, || {
        errors =
            status(kubectl)?.problems.iter().filter(|one| one.is_error()).map(|one| one.line()).collect();
        Ok(errors.is_empty())
    })?;
    ensure!(errors.is_empty(), "`kubectl rds status` still has errors\n{}", errors.join("\n"));
    Ok(())
}
