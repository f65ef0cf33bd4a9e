//! Parses lists of objects one item at a time, within a bounded memory.
//!
//! Fields that no rule needs are skipped without being built, and objects of other drivers are dropped at once.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use state_machine::truncate;
use text::json::Limits;

use super::{
    AttachmentSource, AttachmentSpec, AttachmentStatus, CsiSource, Metadata, Objects, PersistentVolume,
    VolumeAttachment, VolumeSpec,
};

/// No string is longer than an object in etcd. Values need no limit of their own, because those that are kept have one.
const LIMITS: Limits = Limits { values: usize::MAX, string_bytes: 2 << 20 };
/// Of each map and list that is read from an object.
const MAX_ENTRIES: usize = 256;
/// Of the name and the volumeHandle of this driver's objects, which the reply repeats.
const MAX_NAME_BYTES: usize = 253;
/// The estimated memory of the objects that are kept: enough for 40,000 volumes with an attachment each.
const MAX_KEPT_BYTES: usize = 192 << 20;
/// For that estimate: an object with its row in the reply, and a string in a map or list, without their texts.
const OBJECT_BYTES: usize = 1_024;
const STRING_BYTES: usize = 64;
const ONE_OBJECT: &str =
    "missing field `items`; a single object does not show on which nodes the volume is attached";

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
enum Kind {
    PersistentVolume,
    VolumeAttachment,
    VolumeSnapshotContent,
}

/// An object of any kind, because `kind` need not be its first field.
#[derive(Deserialize)]
struct Item {
    kind: Kind,
    metadata: Metadata,
    spec: Option<Spec>,
    #[serde(default)]
    status: AttachmentStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    csi: Option<CsiSource>,
    #[serde(deserialize_with = "map")]
    capacity: BTreeMap<String, String>,
    #[serde(deserialize_with = "list")]
    access_modes: Vec<String>,
    volume_mode: String,
    volume_attributes_class_name: Option<IgnoredAny>,
    attacher: Option<String>,
    driver: Option<String>,
    node_name: Option<String>,
    source: Option<AttachmentSource>,
}

impl TryFrom<String> for Kind {
    type Error = String;

    fn try_from(kind: String) -> Result<Self, String> {
        match kind.as_str() {
            "PersistentVolume" => Ok(Self::PersistentVolume),
            "VolumeAttachment" => Ok(Self::VolumeAttachment),
            "VolumeSnapshotContent" => Ok(Self::VolumeSnapshotContent),
            other => Err(format!("it has an object of kind {other:?}")),
        }
    }
}

impl Objects {
    /// Parses one list, or several in sequence. Callers must list both kinds: an object that was not listed
    /// may still exist.
    pub(in crate::restore) fn parse(file: &[u8], driver: &str) -> Result<Self, String> {
        LIMITS.check(file).map_err(|why| format!("the file {why}"))?;
        let mut kept = Kept { driver, objects: Self::default(), bytes: 0, refusal: None };
        let mut json = serde_json::Deserializer::from_slice(file);
        // `end` fails, and consumes only white space, while something follows.
        while json.end().is_err() {
            if let Err(error) = json.deserialize_map(List(&mut kept)) {
                return Err(kept.refusal.unwrap_or_else(|| {
                    format!(
                        "the file is not a list of PersistentVolumes and VolumeAttachments in JSON: {}; use the \
                         output of `kubectl get pv,volumeattachments -o json`",
                        truncate(error.to_string())
                    )
                }));
            }
        }
        kept.objects.sort();
        Ok(kept.objects)
    }
}

/// The objects of this driver that were parsed so far.
struct Kept<'a> {
    driver: &'a str,
    objects: Objects,
    /// Their estimated memory.
    bytes: usize,
    /// Why an object that could be parsed was refused.
    refusal: Option<String>,
}

impl Kept<'_> {
    fn add(&mut self, item: Item) -> Result<(), String> {
        let bytes = item.estimated_bytes();
        let Item { kind, metadata, spec, status } = item;
        let invalid = |why: &str| truncate(format!("cannot parse {kind:?} {}: {why}", metadata.name));
        let spec = spec.ok_or_else(|| invalid("it has no spec"))?;
        let snapshot_handle =
            status.snapshot_handle.clone().or_else(|| spec.source.as_ref()?.snapshot_handle.clone());
        let handle =
            spec.csi.as_ref().map(|csi| &csi.volume_handle).or(snapshot_handle.as_ref()).map(String::len);
        let has_long_name = metadata.name.len().max(handle.unwrap_or(0)) > MAX_NAME_BYTES;
        let driver = match kind {
            Kind::PersistentVolume => spec.csi.as_ref().map(|csi| &csi.driver),
            Kind::VolumeSnapshotContent => spec.driver.as_ref(),
            Kind::VolumeAttachment => {
                Some(spec.attacher.as_ref().ok_or_else(|| invalid("it has no attacher"))?)
            }
        };
        if driver.is_none_or(|driver| driver != self.driver) {
            return Ok(());
        }
        if has_long_name {
            return Err(invalid(&format!("its name or volumeHandle has more than {MAX_NAME_BYTES} bytes")));
        }
        let has_attributes_class = spec.volume_attributes_class_name.is_some();
        let Spec { csi, capacity, access_modes, volume_mode, node_name, source, .. } = spec;
        match (kind, node_name.zip(source)) {
            (Kind::PersistentVolume, _) => {
                let spec = VolumeSpec { csi, capacity, access_modes, volume_mode, has_attributes_class };
                self.objects.volumes.push(PersistentVolume { metadata, spec });
            }
            (Kind::VolumeAttachment, Some((node_name, source))) => {
                let spec = AttachmentSpec { node_name, source };
                self.objects.attachments.push(VolumeAttachment { metadata, spec, status });
            }
            (Kind::VolumeSnapshotContent, _) => self.objects.snapshot_handles.extend(snapshot_handle),
            (Kind::VolumeAttachment, None) => return Err(invalid("it has no nodeName or no source")),
        }
        self.bytes += bytes;
        if self.bytes > MAX_KEPT_BYTES {
            return Err(format!(
                "this driver's objects need more than {MAX_KEPT_BYTES} bytes of memory; split the file, and keep each \
                 PersistentVolume with its VolumeAttachments"
            ));
        }
        Ok(())
    }
}

impl Item {
    fn estimated_bytes(&self) -> usize {
        let Self { metadata, spec: Some(spec), status, .. } = self else { return OBJECT_BYTES };
        let attributes = spec.csi.iter().flat_map(|csi| &csi.volume_attributes);
        let entries = attributes.chain(&spec.capacity).chain(&status.attachment_metadata);
        let in_lists = entries.flat_map(|(key, value)| [key, value]).chain(&spec.access_modes);
        let fields = [&metadata.name, &metadata.creation_timestamp, &spec.volume_mode]
            .into_iter()
            .chain(spec.csi.iter().flat_map(|csi| [&csi.volume_handle, &csi.fs_type]))
            .chain(&spec.node_name)
            .chain(
                spec.source
                    .iter()
                    .flat_map(|source| source.persistent_volume_name.iter().chain(&source.snapshot_handle)),
            )
            .chain(&status.snapshot_handle);
        OBJECT_BYTES
            + fields.map(String::len).chain(in_lists.map(|text| STRING_BYTES + text.len())).sum::<usize>()
    }
}

/// Visits a `List`.
struct List<'a, 'b>(&'a mut Kept<'b>);

impl<'de> Visitor<'de> for List<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with the field `items`")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut has_items = false;
        while let Some(key) = fields.next_key::<String>()? {
            if key == "items" {
                fields.next_value_seed(&mut *self.0)?;
                has_items = true;
            } else {
                fields.next_value::<IgnoredAny>()?;
            }
        }
        has_items.ok_or_else(|| A::Error::custom(ONE_OBJECT))
    }
}

impl<'de> DeserializeSeed<'de> for &mut Kept<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, items: D) -> Result<(), D::Error> {
        items.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for &mut Kept<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of objects")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while let Some(item) = items.next_element()? {
            self.add(item).map_err(|refusal| A::Error::custom(self.refusal.insert(refusal)))?;
        }
        Ok(())
    }
}

/// For `deserialize_with`: a map of at most [`MAX_ENTRIES`].
pub(super) fn map<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error> {
    struct Map;
    impl<'de> Visitor<'de> for Map {
        type Value = BTreeMap<String, String>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a map of strings")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
            limited(|| entries.next_entry::<String, String>())
        }
    }
    deserializer.deserialize_map(Map)
}

/// For `deserialize_with`: a list of at most [`MAX_ENTRIES`].
fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    struct Strings;
    impl<'de> Visitor<'de> for Strings {
        type Value = Vec<String>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of strings")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
            limited(|| entries.next_element::<String>())
        }
    }
    deserializer.deserialize_seq(Strings)
}

fn limited<T, All: Default + Extend<T>, E: Error>(
    mut next: impl FnMut() -> Result<Option<T>, E>,
) -> Result<All, E> {
    let mut all = All::default();
    for _ in 0..=MAX_ENTRIES {
        let Some(entry) = next()? else { return Ok(all) };
        all.extend([entry]);
    }
    Err(E::custom(format_args!("a map or list has more than {MAX_ENTRIES} entries")))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn volume(driver: &str, handle: &str) -> Value {
        let csi = json!({"driver": driver, "volumeHandle": handle});
        json!({"kind": "PersistentVolume", "metadata": {"name": "a"}, "spec": {"csi": csi}, "status": {"phase": "Bound"}})
    }

    fn parse(items: &[Value]) -> Result<Objects, String> {
        Objects::parse(json!({"items": items}).to_string().as_bytes(), "ours")
    }

    #[test]
    fn only_this_drivers_objects_are_kept_from_lists_in_sequence() {
        let attachment = r#"{"spec": {"attacher": "ours", "nodeName": "n", "source": {}}, "metadata": {"name": "b"},
            "kind": "VolumeAttachment"}"#;
        let first =
            json!({"kind": "List", "items": [volume("ours", "a"), volume("other", &"x".repeat(300))]});
        let objects =
            Objects::parse(format!("{first}\n{{\"items\": [{attachment}]}}\n").as_bytes(), "ours").unwrap();
        assert_eq!((objects.volumes.len(), objects.attachments.len()), (1, 1));
        assert!(Objects::parse(format!("{first} {{}}").as_bytes(), "ours").unwrap_err().contains("`items`"));
    }

    #[test]
    fn objects_are_found_whatever_their_order_in_the_file() {
        let attachment = |volume: &str, node: &str| {
            let spec =
                json!({"attacher": "ours", "nodeName": node, "source": {"persistentVolumeName": volume}});
            json!({"kind": "VolumeAttachment", "metadata": {"name": node}, "spec": spec})
        };
        let volumes = ["c", "a", "b", "a"].map(|handle| volume("ours", handle));
        let attachments =
            [attachment("a", "2"), attachment("b", "3"), attachment("0", "4"), attachment("a", "1")];
        let objects = parse(&[volumes, attachments].concat()).unwrap();
        assert_eq!(["a", "b", "c", "d"].map(|handle| objects.volumes_with(handle).len()), [2, 1, 1, 0]);
        let nodes = objects.attachments_of(&objects.volumes[0]).iter().map(|one| one.spec.node_name.as_str());
        assert_eq!(Vec::from_iter(nodes), ["2", "1"]);
    }

    #[test]
    fn an_item_is_refused_before_the_next_one_is_parsed() {
        let refusal = Objects::parse(br#"{"items": [{"kind": "Pod", ?"#, "ours").unwrap_err();
        assert!(refusal.contains("kind \"Pod\""), "{refusal}");
    }

    #[test]
    fn names_maps_lists_and_strings_are_limited() {
        let with = |field: &str, value: Value| {
            let mut volume = volume("ours", "a");
            volume["spec"][field] = value;
            volume
        };
        let map = |entries: usize| (0..entries).map(|number| (number.to_string(), "")).collect::<Value>();
        parse(&[with("capacity", map(MAX_ENTRIES))]).unwrap();
        for (item, why) in [
            (volume("ours", &"x".repeat(MAX_NAME_BYTES + 1)), "more than 253 bytes"),
            (with("capacity", map(MAX_ENTRIES + 1)), "more than 256 entries"),
            (with("accessModes", json!(vec![""; MAX_ENTRIES + 1])), "more than 256 entries"),
            (with("unknown", json!("x".repeat(LIMITS.string_bytes + 1))), "a string of more than"),
        ] {
            let refusal = parse(&[item]).unwrap_err();
            assert!(refusal.contains(why), "{refusal}");
        }
    }

    #[test]
    fn the_kept_objects_are_limited() {
        let item = || Item::deserialize(volume("ours", "a")).unwrap();
        let bytes = MAX_KEPT_BYTES - item().estimated_bytes();
        let mut kept = Kept { driver: "ours", objects: Objects::default(), bytes, refusal: None };
        kept.add(item()).unwrap();
        assert!(kept.add(item()).unwrap_err().contains("split the file"));
    }
}
