//! What the trash keeps of an object, and the note with which a PersistentVolume keeps it for its claim.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use types::{TrashDetails, VM_STATE_LABEL, VmIdentity, is_default};

/// Of the labels and annotations of one object, as JSON.
const MAX_METADATA_BYTES: usize = 14 << 10;
/// Of all details of one object. The API server limits the other fields to less than the difference.
const MAX_DETAILS_BYTES: usize = 16 << 10;
const MAX_USE_BYTES: usize = 4 << 10;

/// The annotations of a PersistentVolume with the two parts of a [`Note`].
const DETAILS_ANNOTATION: &str = "rds.csi.srvlab.io/claim-details";
const USE_ANNOTATION: &str = "rds.csi.srvlab.io/claim-use";

/// [`TrashDetails`] as text, which needs a fraction of the maps' memory.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct DetailsJson(Arc<str>);

/// Without escapes, because the memory of a fact is estimated from this text.
impl fmt::Debug for DetailsJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl DetailsJson {
    /// Leaves out the largest annotations, and then labels, until the rest fits.
    pub(crate) fn bounded(mut details: TrashDetails) -> Option<Self> {
        let mut room = MAX_METADATA_BYTES;
        let has_all_labels = keep_what_fits(&mut details.labels, &mut room);
        let has_all_annotations = keep_what_fits(&mut details.annotations, &mut room);
        details.is_partial = !has_all_labels || !has_all_annotations;
        Self::of_text(&serde_json::to_string(&details).ok()?)
    }

    pub(crate) fn unknown() -> Option<Self> {
        Self::of_text(r#"{"is_partial":true}"#)
    }

    fn of_text(text: &str) -> Option<Self> {
        (text.len() <= MAX_DETAILS_BYTES).then(|| Self(text.into()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// `None` if somebody has damaged the note.
    pub(crate) fn parse(&self) -> Option<TrashDetails> {
        serde_json::from_str(&self.0).ok()
    }
}

/// Returns whether all entries fit.
fn keep_what_fits(map: &mut BTreeMap<String, String>, room: &mut usize) -> bool {
    let count = map.len();
    let sized = |entry: (String, String)| (json!(entry).to_string().len(), entry);
    let mut entries = Vec::from_iter(std::mem::take(map).into_iter().map(sized));
    entries.sort_by_key(|(bytes, (key, _))| (key != VM_STATE_LABEL, *bytes));
    for (bytes, (key, value)) in entries {
        if let Some(rest) = room.checked_sub(bytes) {
            *room = rest;
            map.insert(key, value);
        }
    }
    map.len() == count
}

/// What other objects say about a claim. PersistentVolumes store it as JSON, so a name never changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ClaimUse {
    /// Of the claim. A PersistentVolume may be bound to another one later.
    pub(crate) uid: String,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) vm: Option<VmIdentity>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_superseded: bool,
}

/// What is known of a claim. The PersistentVolume keeps it, because the claim and its VM are deleted before the volume is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Note {
    pub(crate) used: ClaimUse,
    /// `None` if they did not fit into the memory.
    pub(crate) details: Option<DetailsJson>,
}

impl Note {
    pub(crate) fn read(annotations: &BTreeMap<String, String>) -> Option<Self> {
        let used = annotations.get(USE_ANNOTATION).filter(|text| text.len() <= MAX_USE_BYTES)?;
        let details = annotations.get(DETAILS_ANNOTATION).map_or("{}", String::as_str);
        // Damaged details read as empty ones, so that they are written again.
        let details = DetailsJson::of_text(details).or_else(|| DetailsJson::of_text("{}"));
        Some(Self { used: serde_json::from_str(used).ok()?, details })
    }

    /// The annotations for a merge patch.
    pub(crate) fn annotations(&self) -> Value {
        let mut annotations = json!({USE_ANNOTATION: json!(self.used).to_string()});
        if let Some(details) = &self.details {
            annotations[DETAILS_ANNOTATION] = json!(details.as_str());
        }
        annotations
    }

    /// Whether writing this would change the `written` note. Details that are unknown on either side are left alone.
    pub(crate) fn differs_from(&self, written: &Self) -> bool {
        let details = self.details.as_ref().zip(written.details.as_ref());
        self.used != written.used || details.is_some_and(|(ours, theirs)| ours != theirs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_annotations_go_first_and_the_label_of_a_vms_state_last() {
        let entry = |key: &str, bytes: usize| (key.to_owned(), "\n".repeat(bytes));
        let annotations = [entry("a-large", MAX_METADATA_BYTES / 2), entry("small", 100)].into();
        let details =
            TrashDetails { annotations, labels: [entry("app", 3)].into(), ..TrashDetails::default() };
        let kept = DetailsJson::bounded(details).unwrap().parse().unwrap();
        assert_eq!((kept.labels.len(), kept.is_partial), (1, true));
        assert_eq!(kept.annotations, [entry("small", 100)].into());

        let mut labels = BTreeMap::from_iter((0..5_000).map(|number| entry(&number.to_string(), 1)));
        labels.insert(VM_STATE_LABEL.to_owned(), "windows".to_owned());
        let kept = DetailsJson::bounded(TrashDetails { labels, ..TrashDetails::default() }).unwrap();
        assert!(kept.parse().unwrap().labels.contains_key(VM_STATE_LABEL));
    }
}
