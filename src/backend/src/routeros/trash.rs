//! The trash of RouterOS, for volumes whose class asks for one: the disk stays, without its export.
//!
//! One `/disk set` ends the export and puts a [`Mark`] in place of the disk's NQN; another one undoes both. A script object has
//! the label. It comes before the mark, and stays after an undeletion until the volume has its claim.
//!
//! A file cannot be renamed with the commands that are known from hardware, so an entry has the ID of its volume. Undeletions and
//! purges pass no fence. They name the mark instead, which differs for each deletion, so a late one finds nothing to change.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::time::Duration;

use async_trait::async_trait;
use types::{AppliancePath, VolumeId};
use uuid::Uuid;

use super::answer::ChangeAnswer;
use super::parse::{self, Record};
use super::script::{self, Location, Query};
use super::slots::{Found, short_slot};
use super::{Change, FenceName, RouterOs, Verdict, parse_failure};
use crate::{
    BackendError, Claimant, DiskSpec, EntryKind, ImageSource, Keeping, MAX_LABEL_BYTES, PoolIdentity,
    Presence, Replacement, SnapshotSpec, StoredSnapshot, Trash, TrashEntry, Volumes,
};

/// What the NQN of each disk in the trash contains.
pub(super) const MARK_WORD: &str = ":rds-csi-trash:";
const MARK_START: &str = "nqn.2000-02.com.mikrotik";

/// When a disk was deleted, by which installation, and for how long it is kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mark {
    /// A digest of the fence's name.
    installation: String,
    deleted_at_ms: u64,
    keep_seconds: u32,
    /// It makes the NQN unique.
    slot: String,
}

impl Mark {
    pub(super) fn parse(nqn: &str) -> Option<Self> {
        let mut fields = nqn.strip_prefix(MARK_START)?.strip_prefix(MARK_WORD)?.split(':');
        let mut next = || fields.next().filter(|field| field.bytes().all(|byte| byte.is_ascii_hexdigit()));
        Some(Self {
            installation: next()?.to_owned(),
            deleted_at_ms: next()?.parse().ok()?,
            keep_seconds: next()?.parse().ok()?,
            slot: next()?.to_owned(),
        })
    }

    pub(super) fn is_of(&self, fence: &FenceName) -> bool {
        self.installation == installation(fence)
    }

    fn left(&self) -> Duration {
        let whole = Duration::from_secs(self.keep_seconds.into());
        (Duration::from_millis(self.deleted_at_ms) + whole).saturating_sub(tasks::since_1970()).min(whole)
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { installation, deleted_at_ms, keep_seconds, slot } = self;
        write!(f, "{MARK_START}{MARK_WORD}{installation}:{deleted_at_ms}:{keep_seconds}:{slot}")
    }
}

fn installation(fence: &FenceName) -> String {
    format!("{:08x}", Uuid::new_v5(&Uuid::NAMESPACE_OID, fence.to_string().as_bytes()).as_fields().0)
}

/// The start of the names of the labels' script objects. The volume's ID follows.
pub(super) fn label_prefix(fence: &FenceName) -> String {
    format!("{fence}-trash-")
}

/// A label has names from Kubernetes. As digits, they cannot end a quoted string.
fn to_hex(label: &str) -> String {
    label.bytes().fold(String::new(), |mut digits, byte| {
        let _ = write!(digits, "{byte:02x}");
        digits
    })
}

fn from_hex(digits: &str) -> Option<String> {
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    String::from_utf8((0..digits.len()).step_by(2).map(byte).collect::<Option<_>>()?).ok()
}

pub(super) fn in_trash_message(volume: &VolumeId) -> String {
    format!("{volume} is in the trash; bring it back with `kubectl rds undelete {volume}`, or purge it")
}

fn needs_linux<T>(what: &str) -> Result<T, BackendError> {
    Err(BackendError::rejected(format!(
        "{what} needs a Linux server; the trash of RouterOS keeps only deleted volumes"
    )))
}

/// An entry.
struct Kept {
    volume: VolumeId,
    /// `None` if the disk's file has a foreign name.
    directory: Option<AppliancePath>,
    size_bytes: u64,
    stage: Stage,
    label: String,
}

enum Stage {
    InTrash(Mark),
    Undeleted,
    /// The disk is gone, and its file may be left: a purge was interrupted.
    Remains,
}

/// The source of a label's script object.
fn to_source(directory: &AppliancePath, label: &str) -> String {
    format!(
        "{}.{}",
        to_hex(directory.as_str()),
        to_hex(if label.len() <= MAX_LABEL_BYTES { label } else { "" })
    )
}

fn from_source(source: &str) -> Option<(AppliancePath, String)> {
    let (directory, label) = source.split_once('.')?;
    Some((AppliancePath::parse(&from_hex(directory)?).ok()?, from_hex(label)?))
}

impl RouterOs {
    /// Those of this installation.
    async fn kept(&self, only: Option<&VolumeId>) -> Result<Vec<Kept>, BackendError> {
        let (fence, prefix) = (&self.settings.fence, label_prefix(&self.settings.fence));
        let [objects, disks] = self.read(Query::Trash { label_prefix: &prefix, only }).await?;
        let label = |object: &Record| {
            let volume = VolumeId::parse(object.text("name")?.strip_prefix(&prefix)?).ok()?;
            Some((volume, object.text("source").and_then(from_source).unzip()))
        };
        let (mut labels, mut all) = (BTreeMap::from_iter(objects.iter().filter_map(label)), Vec::new());
        for (disk, mark) in parse::disks_with_marks(&disks).map_err(parse_failure)? {
            let stored = labels.remove(&disk.volume);
            let stage = match mark {
                Some(mark) if mark.is_of(fence) => Stage::InTrash(mark),
                None if stored.is_some() => Stage::Undeleted,
                Some(_) | None => continue,
            };
            let (directory, label) =
                (disk.directory(), stored.and_then(|(_, label)| label).unwrap_or_default());
            all.push(Kept { volume: disk.volume, directory, size_bytes: disk.size_bytes, stage, label });
        }
        all.extend(labels.into_iter().map(|(volume, (directory, _))| Kept {
            volume,
            directory,
            size_bytes: 0,
            stage: Stage::Remains,
            label: String::new(),
        }));
        all.retain(|one| only.is_none_or(|volume| *volume == one.volume));
        Ok(all)
    }

    /// Fails while the volume is an entry. One that has just come back looks like an orphan.
    pub(super) async fn require_no_entry(&self, volume: &VolumeId) -> Result<(), BackendError> {
        if self.kept(Some(volume)).await?.is_empty() {
            Ok(())
        } else {
            Err(BackendError::conflict(in_trash_message(volume)))
        }
    }

    /// Runs a script that may be repeated, in turn with the other changes of this process.
    async fn change_entry(&self, claimant: Claimant, change: &str) -> Result<(), BackendError> {
        let identity = PoolIdentity { pool: claimant.pool, owner: Some(claimant.cluster) };
        let script = script::if_owner(&self.settings.fence, &identity, change);
        let mut last_end = self.wait_for_turn().await?;
        if let Some(end) = *last_end {
            tokio::time::sleep_until(end + self.settings.change_pause).await;
        }
        let answer = self.run_idempotent(&script).await;
        *last_end = Some(tokio::time::Instant::now());
        match answer?.change_outcome() {
            ChangeAnswer::Done => Ok(()),
            ChangeAnswer::Refused(error) => Err(error),
            ChangeAnswer::Stale(_) => {
                Err(BackendError::unavailable("the response belongs to another script"))
            }
        }
    }
}

#[async_trait]
impl Trash for RouterOs {
    fn is_optional(&self) -> bool {
        true
    }

    async fn discard(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        keeping: Keeping,
    ) -> Result<(), BackendError> {
        let Some(keep_seconds @ 1..) = keeping.seconds else { return self.remove(volume, directory).await };
        let location = Location::new(volume, directory);
        let judge = |found: &Found| match &found.presence {
            _ if found.mark.is_some() => Verdict::Done,
            Presence::Absent => Verdict::Done,
            Presence::Disk(disk) if disk.file_path == location.path => Verdict::NotYet,
            Presence::Disk(disk) => Verdict::Conflict(format!(
                "the disk of {volume} has the file {}, not {}",
                disk.file_path, location.path
            )),
            // Somebody has removed its disk. A disk cannot be added for an existing file, and the class wants the data kept.
            Presence::FileOnly => Verdict::Done,
        };
        match judge(&self.look_up_settled(&location).await?) {
            Verdict::Done => return Ok(()),
            Verdict::Conflict(reason) => return Err(BackendError::Conflict { reason }),
            Verdict::NotYet => {}
        }
        let fence = &self.settings.fence;
        let deleted_at_ms = u64::try_from(tasks::since_1970().as_millis()).unwrap_or(u64::MAX);
        let mark =
            Mark { installation: installation(fence), deleted_at_ms, keep_seconds, slot: short_slot(volume) };
        let label = to_source(directory, &keeping.label);
        let change = Change {
            location: &location,
            description: format!("the end of the export of {}", location.path),
            script: |number| Ok(script::discard(fence, number, &location, &mark, &label)),
        };
        self.change(change, judge).await.map(drop)
    }

    async fn entries(&self, only: Option<&VolumeId>) -> Result<Vec<TrashEntry>, BackendError> {
        let entry = |Kept { volume, directory, size_bytes, stage, label }| {
            let (deleted_at_ms, left) = match stage {
                Stage::InTrash(mark) => (mark.deleted_at_ms, Some(mark.left())),
                Stage::Undeleted => (0, None),
                Stage::Remains => (0, Some(Duration::ZERO)),
            };
            TrashEntry {
                kind: EntryKind::Volume,
                former: directory.map(|directory| (volume.clone(), directory)),
                id: volume,
                size_bytes,
                data_bytes: size_bytes,
                frees_bytes: Some(left.map_or(0, |_| size_bytes)),
                deleted_at_ms,
                left,
                held_for: left.unwrap_or_default(),
                early_removal: None,
                label,
                details: String::new(),
            }
        };
        Ok(self.kept(only).await?.into_iter().map(entry).collect())
    }

    async fn undelete(&self, claimant: Claimant, spec: &DiskSpec) -> Result<(), BackendError> {
        if let Some(Kept { stage: Stage::InTrash(mark), .. }) = self.kept(Some(&spec.volume)).await?.pop() {
            self.change_entry(claimant, &script::undelete(&self.settings.fence, spec, &mark)).await?;
        }
        match self.presence(&spec.volume, &spec.directory).await? {
            Presence::Disk(disk) if disk.exported => {
                disk.conflict_with(spec).map_or(Ok(()), |reason| Err(BackendError::Conflict { reason }))
            }
            Presence::Disk(_) | Presence::FileOnly | Presence::Absent => {
                Err(BackendError::conflict(format!("{} is not in the trash", spec.volume)))
            }
        }
    }

    async fn purge(
        &self,
        claimant: Claimant,
        id: &VolumeId,
        only_if_undeleted: bool,
    ) -> Result<(), BackendError> {
        let fence = &self.settings.fence;
        let Some(Kept { stage, directory, .. }) = self.kept(Some(id)).await?.pop() else { return Ok(()) };
        let location = directory.map(|directory| Location::new(id, &directory));
        let script = match (stage, location) {
            (Stage::InTrash(_), _) if only_if_undeleted => {
                return Err(BackendError::conflict(format!("{id} is still in the trash")));
            }
            (Stage::Undeleted, _) if !only_if_undeleted => {
                return Err(BackendError::conflict(format!("{id} was undeleted meanwhile")));
            }
            (Stage::InTrash(_), None) => {
                return Err(BackendError::conflict(format!("the file of {id} has a foreign name")));
            }
            (Stage::InTrash(mark), Some(location)) => script::purge(fence, &location, Some(&mark)),
            (Stage::Remains, Some(location)) if !only_if_undeleted => script::purge(fence, &location, None),
            (Stage::Undeleted | Stage::Remains, _) => script::forget(fence, id),
        };
        self.change_entry(claimant, &script).await
    }

    async fn discard_snapshot(&self, _: &SnapshotSpec, _: Keeping) -> Result<(), BackendError> {
        needs_linux("a snapshot")
    }

    async fn undelete_snapshot(&self, _: Claimant, _: &VolumeId) -> Result<StoredSnapshot, BackendError> {
        needs_linux("a snapshot")
    }

    async fn foresee_replacements(&self, _: &[(DiskSpec, ImageSource)]) -> Result<(), BackendError> {
        needs_linux("a rollback")
    }

    async fn prepare_replacement(&self, _: &DiskSpec, _: &Replacement) -> Result<(), BackendError> {
        needs_linux("a rollback")
    }

    async fn finish_replacement(&self, _: &DiskSpec, _: &VolumeId) -> Result<(), BackendError> {
        needs_linux("a rollback")
    }

    async fn abandon_replacement(&self, _: &DiskSpec, _: &VolumeId) -> Result<(), BackendError> {
        Ok(())
    }
}
