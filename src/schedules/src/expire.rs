//! Deletes the snapshots that the schedule no longer keeps.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use commands::output::print_progress;
use observer::{EXPIRED_ANNOTATION, RequestError};
use serde_json::json;

use crate::made::{Made, Quality};
use crate::objects::{Claim, SNAPSHOTS, VM_RESTORES, VmRestore, list};
use crate::run::Run;
use crate::selection::{Kind, Subject};
use crate::tiers::Tiers;

/// An empty snapshot whose run began less long ago may belong to a run that was started by hand, and is still waiting for it.
const EMPTY_PATIENCE_SECONDS: i64 = 45 * 60;

/// The snapshots from which something is being restored, by kind, namespace and name.
pub(crate) struct Sources(BTreeSet<(Kind, String, String)>);

impl Sources {
    pub(crate) fn has(&self, subject: &Subject, made: &Made) -> bool {
        let has = |kind, name: &String| self.0.contains(&(kind, subject.namespace.clone(), name.clone()));
        has(subject.kind, &made.name) || made.parts.iter().any(|(name, _)| has(Kind::Claim, name))
    }
}

/// Which of one subject's snapshots go.
pub(crate) fn expired<'a>(tiers: &Tiers, made: &'a [Made], now: i64) -> Vec<&'a Made> {
    // One from the future was dated by a wrong clock, or this clock is wrong. It neither expires others, nor expires.
    let past = || made.iter().filter(move |one| one.taken <= now);
    let kept = |counts: fn(&Quality) -> bool| {
        let times = BTreeSet::from_iter(past().filter(|one| counts(&one.quality)).map(|one| one.taken));
        // Kubernetes does not learn of damage on the server, so only a new snapshot is known to be intact.
        let has_new = times.last().is_some_and(|last| tiers.is_current(*last, now));
        if has_new { tiers.keep(&times) } else { times }
    };
    // A doubtful one never takes the place of a good one, and keeps its own in case it recovers.
    let mut keep = kept(|quality| *quality == Quality::Good);
    keep.extend(kept(|quality| *quality != Quality::Empty));
    let goes = |one: &&Made| match one.quality {
        Quality::Good | Quality::Doubtful(_) => !keep.contains(&one.taken),
        Quality::Empty => now - one.taken > EMPTY_PATIENCE_SECONDS,
    };
    past().filter(goes).collect()
}

/// Which snapshots of a deleted claim or VM go: all but the best one, once the longest tier has passed.
pub(crate) fn outlived<'a>(tiers: &Tiers, made: &'a [Made], now: i64) -> Vec<&'a Made> {
    if made.iter().any(|one| now - one.taken <= tiers.span_seconds()) {
        return Vec::new();
    }
    let with_data = || made.iter().filter(|one| one.quality != Quality::Empty);
    let best = with_data().max_by_key(|one| (one.quality == Quality::Good, one.taken));
    with_data().filter(|one| best.is_some_and(|best| best.uid != one.uid)).collect()
}

impl Run {
    /// The provisioner refuses a snapshot that is being deleted, so a claim that waits for its pod would stay pending.
    pub(crate) async fn sources(&self, claims: Vec<Claim>) -> Result<Sources> {
        let namespaces = &self.schedule.selector.namespaces;
        let mut sources = BTreeSet::new();
        for Claim { metadata, spec, .. } in claims.into_iter().filter(|claim| !claim.is_bound()) {
            let source = spec.data_source_ref.or(spec.data_source);
            if let Some(source) = source.filter(|source| source.kind == Kind::Claim.of_snapshot()) {
                sources.insert((Kind::Claim, source.namespace.unwrap_or(metadata.namespace), source.name));
            }
        }
        let restores: Vec<VmRestore> = list(&self.api, VM_RESTORES, namespaces).await?;
        for VmRestore { metadata, spec, status } in restores {
            if status.is_none_or(|status| status.complete != Some(true)) {
                sources.insert((Kind::Vm, metadata.namespace, spec.virtual_machine_snapshot_name));
            }
        }
        Ok(Sources(sources))
    }

    /// Marks the VolumeSnapshots first, so that the driver does not keep them in the trash.
    pub(crate) async fn delete(
        &self,
        subject: &Subject,
        name: &str,
        uid: &str,
        parts: &[(String, String)],
    ) -> Result<()> {
        let (kind, namespace) = (subject.kind, subject.namespace.as_str());
        let what = format!("{} {namespace}/{name}", kind.of_snapshot());
        for (part, uid) in parts {
            let mark = json!({"uid": uid, "annotations": {EXPIRED_ANNOTATION: self.clock().to_string()}});
            match self.api.patch_metadata(SNAPSHOTS, Some(namespace), part, mark).await {
                Ok(()) | Err(RequestError::NotFound(_)) => {}
                Err(error) => return Err(error).context(format!("cannot mark {what} as expired")),
            }
        }
        let deleted = self.api.delete(kind.snapshots(), namespace, name, uid).await;
        deleted.with_context(|| format!("cannot delete {what}"))?;
        print_progress(&format!("deleted {what}\n"));
        Ok(())
    }
}
