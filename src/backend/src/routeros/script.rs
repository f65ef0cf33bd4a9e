//! Builds all commands for the appliance.
//!
//! Every value in a script has a validated type, whose characters cannot end a quoted string. Sizes are exact
//! bytes. The appliance never mounts or compresses a volume.
//!
//! Every change is one script: compare the fence, store it, verify that it is still stored, then change only
//! what matches. The script ends by printing the state of the volume and [`DONE`], so that success is a
//! positive response that needs no second query. It is **not proven on hardware** that a script object can
//! store the fence, and that `:tonum` and `:typeof` of its source work as written; the simulator follows
//! MikroTik's documentation.

use types::{AppliancePath, VolumeId};

use super::FenceName;
use super::slots::{long_slot, short_slot, slot_for_new_disk};
use super::trash::{MARK_WORD, Mark, label_prefix};
use crate::{Claim, DiskSpec, FenceNumber, PoolIdentity, file_path};

/// The end marker: what a successful change prints last.
pub(super) const DONE: &str = "rds-csi-done";
/// The start of the error for a stale fence number. The stored number follows.
pub(super) const STALE: &str = "stale fence ";
/// The error if a disk is to be created and its file already exists without a disk.
pub(super) const FILE_WITHOUT_DISK: &str = "file exists without its disk";
/// What `begin_term` prints before the stored fence number.
pub(super) const FENCE: &str = "rds-csi-fence=";

/// What `show_owner` prints before the pool's ID and its owner.
pub(super) const OWNER: &str = "rds-csi-owner=";
/// The error if the appliance has another ID or owner than the change expects.
pub(super) const OTHER_OWNER: &str = "another owner";

/// Where a volume's disk and file are on the appliance, if they exist: the disk is in one of two slots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Location {
    pub(crate) volume: VolumeId,
    pub(crate) path: String,
    slots: [String; 2],
}

impl Location {
    pub(crate) fn new(volume: &VolumeId, directory: &AppliancePath) -> Self {
        let slots = [short_slot(volume), long_slot(volume)];
        Self { volume: volume.clone(), path: file_path(directory, volume), slots }
    }

    /// The file's name in the menu `/file`, which has no leading `/`.
    pub(crate) fn file_name(&self) -> &str {
        self.path.trim_start_matches('/')
    }

    pub(crate) fn has_slot(&self, slot: &str) -> bool {
        self.slots.iter().any(|own| own == slot)
    }

    /// The filter for the volume's file.
    fn file_filter(&self) -> String {
        format!("name=\"{}\"", self.file_name())
    }

    /// The filter for all disks in one of the volume's slots or with its file, with or without the leading
    /// `/`.
    fn any_disk_filter(&self) -> String {
        let [short, long] = &self.slots;
        let (path, name) = (&self.path, self.file_name());
        format!("slot=\"{short}\" or slot=\"{long}\" or file-path=\"{path}\" or file-path=\"{name}\"")
    }

    /// The filters for the volume's own disk, one per slot. A pool, a RAID or a partition has no file, so it
    /// never matches.
    fn own_disk_filters(&self) -> [String; 2] {
        self.slots.each_ref().map(|slot| format!("slot=\"{slot}\" and file-path=\"{}\"", self.path))
    }
}

impl From<&DiskSpec> for Location {
    fn from(spec: &DiskSpec) -> Self {
        Self::new(&spec.volume, &spec.directory)
    }
}

/// A read of menu items.
#[derive(Debug, Clone)]
pub(super) enum Query<'a> {
    /// Files and disks of these volumes. Files are read first: a disk and its file appear together, so the
    /// disk of a file that was found is visible when disks are read.
    Locations(&'a [Location]),
    /// Disks with a name that this driver gives.
    OurDisks,
    /// Files and disks whose path contains the directory's name.
    FilesIn(&'a AppliancePath),
    /// The pool that contains a directory, and the disks in the trash.
    Pool(&'a AppliancePath),
    /// The labels of the trash, and the disks that may be its entries.
    Trash { label_prefix: &'a str, only: Option<&'a VolumeId> },
}

impl Query<'_> {
    /// The script for this query. Its response has one list per menu.
    pub(super) fn script(&self) -> String {
        match self {
            Query::Locations(locations) => format!("{{ {} }}", print_locations(locations)),
            Query::OurDisks => {
                let prefix = VolumeId::PREFIX;
                disks(&format!("slot~\"{prefix}\" or file-path~\"/{prefix}\""))
            }
            Query::FilesIn(directory) => {
                let name = directory.as_str().trim_start_matches('/');
                let files = files(&format!("name~\"{name}/\""));
                format!("{{ {files}; {} }}", disks(&format!("file-path~\"{name}/\"")))
            }
            Query::Pool(directory) => disks(&format!(
                "mount-point=\"{}\" or nvme-tcp-server-nqn~\"{MARK_WORD}\"",
                mount_point(directory)
            )),
            Query::Trash { label_prefix, only } => {
                let name = only.map_or(VolumeId::PREFIX, VolumeId::as_str);
                let labels = list(&format!(
                    "/system script print detail as-value where name~\"{label_prefix}{name}\""
                ));
                format!("{{ {labels}; {} }}", disks(&format!("file-path~\"/{name}\"")))
            }
        }
    }
}

fn print_locations(locations: &[Location]) -> String {
    let any =
        |condition: fn(&Location) -> String| locations.iter().map(condition).collect::<Vec<_>>().join(" or ");
    format!("{}; {}", files(&any(Location::file_filter)), disks(&any(Location::any_disk_filter)))
}

/// Prints disks with all their properties.
fn disks(filter: &str) -> String {
    list(&format!("/disk print detail as-value where {filter}"))
}

/// Prints only the names of files: the other properties include the contents of small files.
fn files(filter: &str) -> String {
    list(&format!("/file print as-value proplist=name where {filter}"))
}

fn list(print: &str) -> String {
    format!(":put [:serialize to=json value=[{print}] options=json.no-string-conversion]")
}

/// Starts a term: creates the fence if it is missing, raises it to `first` and prints the result.
pub(super) fn begin_term(fence: &FenceName, first: FenceNumber) -> String {
    let number = first.raw();
    format!(
        "{{ :if ([:len [/system script find where name=\"{fence}\"]] = 0) do={{ \
         /system script add name=\"{fence}\" source=\"0\" }}; {read}; \
         :if ({number} > $f) do={{ /system script set [find where name=\"{fence}\"] source=\"{number}\" }}; \
         :local g [/system script get [find where name=\"{fence}\"] source]; :put \"{FENCE}$g\" }}",
        read = read_fence(fence)
    )
}

/// Prints the fence number, or 0 if there is no fence.
pub(super) fn show_fence(fence: &FenceName) -> String {
    let found = format!("[:len [/system script find where name=\"{fence}\"]]");
    format!(
        "{{ :if ({found} = 0) do={{ :put \"{FENCE}0\" }}; :if ({found} > 0) do={{ \
         :local g [/system script get [find where name=\"{fence}\"] source]; :put \"{FENCE}$g\" }} }}"
    )
}

/// Finds the script object beside the fence whose source is `POOL:CLUSTER`.
fn owner_object(fence: &FenceName) -> String {
    format!("where name=\"{fence}-owner\"")
}

/// Empty without an owner.
fn owner_source(identity: &PoolIdentity) -> String {
    identity
        .pool
        .as_ref()
        .zip(identity.owner.as_ref())
        .map(|(pool, owner)| format!("{pool}:{owner}"))
        .unwrap_or_default()
}

/// Reads the source of the owner's object into `$o`; empty if there is no such object.
fn read_owner(fence: &FenceName) -> String {
    let object = owner_object(fence);
    format!(
        ":local o \"\"; :if ([:len [/system script find {object}]] > 0) do={{ \
         :set o [/system script get [find {object}] source] }}"
    )
}

pub(super) fn show_owner(fence: &FenceName) -> String {
    format!("{{ {}; :put \"{OWNER}$o\" }}", read_owner(fence))
}

/// Changes the owner if it is still the one that was found, and prints the result. Of two first claims, one fails at the `add`.
pub(super) fn claim(fence: &FenceName, claim: &Claim) -> String {
    let (found, new) = (owner_source(&claim.found), owner_source(&claim.result()));
    let store = if found.is_empty() {
        format!("/system script add name=\"{fence}-owner\" source=\"{new}\"")
    } else {
        format!("/system script set [find {}] source=\"{new}\"", owner_object(fence))
    };
    format!("{{ {}; :if ($o = \"{found}\") do={{ {store} }}; {} }}", read_owner(fence), show_owner(fence))
}

/// Runs `script` only on the appliance with this identity.
pub(super) fn if_owner(fence: &FenceName, identity: &PoolIdentity, script: &str) -> String {
    let (read, source) = (read_owner(fence), owner_source(identity));
    format!("{{ {read}; :if ($o != \"{source}\") do={{ :error \"{OTHER_OWNER}\" }}; {script} }}")
}

/// Adds the exported disk if its slots and its file are free. Does not change an existing disk.
pub(super) fn create(fence: &FenceName, number: FenceNumber, spec: &DiskSpec) -> String {
    let location = Location::from(spec);
    let (slot, size) = (slot_for_new_disk(spec), spec.size);
    fenced(
        fence,
        number,
        &location,
        &format!(
            ":if ([:len [/disk find where {any}]] = 0) do={{ \
             :if ([:len [/file find where {file}]] > 0) do={{ :error \"{FILE_WITHOUT_DISK}\" }}; \
             /disk add type=file file-path=\"{path}\" file-size={size} slot=\"{slot}\" mount-filesystem=no \
             compress=no {export} }}",
            any = location.any_disk_filter(),
            file = location.file_filter(),
            path = location.path,
            export = export_properties(spec),
        ),
    )
}

/// Disables the appliance's own mount of the disk and exports the disk, where necessary. Adds nothing.
pub(super) fn export(fence: &FenceName, number: FenceNumber, spec: &DiskSpec) -> String {
    let location = Location::from(spec);
    let serve = location.own_disk_filters().map(|own| {
        let set_mount = set(&format!("{own} and mount-filesystem=yes"), "mount-filesystem=no");
        let set_export = set(&format!("{own} and nvme-tcp-export=no"), &export_properties(spec));
        format!("{set_mount}; {set_export}")
    });
    fenced(fence, number, &location, &serve.join("; "))
}

/// Allows only these comma-separated hosts to connect. It is **not proven on hardware** that RouterOS
/// compares host NQNs and accepts several.
pub(super) fn allow_hosts(fence: &FenceName, number: FenceNumber, spec: &DiskSpec, hosts: &str) -> String {
    let location = Location::from(spec);
    let allow = location
        .own_disk_filters()
        .map(|own| set(&own, &format!("nvme-tcp-server-allow-host-name=\"{hosts}\"")));
    fenced(fence, number, &location, &allow.join("; "))
}

fn export_properties(DiskSpec { nqn, nvme_port, .. }: &DiskSpec) -> String {
    format!("nvme-tcp-export=yes nvme-tcp-server-port={nvme_port} nvme-tcp-server-nqn=\"{nqn}\"")
}

pub(super) fn resize(fence: &FenceName, number: FenceNumber, spec: &DiskSpec) -> String {
    let location = Location::from(spec);
    let grow = location.own_disk_filters().map(|own| set(&own, &format!("file-size={}", spec.size)));
    fenced(fence, number, &location, &grow.join("; "))
}

/// Removes the disk, then the file if no disk uses it, with or without the leading `/`.
pub(super) fn remove(fence: &FenceName, number: FenceNumber, location: &Location) -> String {
    remove_disks(fence, number, location, location.own_disk_filters())
}

/// The same, but spares a disk that is exported, and so its file. A complete creation exports the disk.
pub(super) fn undo_create(fence: &FenceName, number: FenceNumber, location: &Location) -> String {
    let filters = location.own_disk_filters().map(|own| format!("{own} and nvme-tcp-export=no"));
    remove_disks(fence, number, location, filters)
}

fn remove_disks(fence: &FenceName, number: FenceNumber, location: &Location, filters: [String; 2]) -> String {
    fenced(fence, number, location, &removal(location, filters))
}

fn removal(location: &Location, filters: [String; 2]) -> String {
    let [short, long] = filters.map(|own| {
        format!(":if ([:len [/disk find where {own}]] > 0) do={{ /disk remove [find where {own}] }}")
    });
    format!("{short}; {long}; {}", remove_unused_file(location))
}

fn remove_unused_file(location: &Location) -> String {
    format!(
        ":if ([:len [/disk find where {any}]] = 0) do={{ \
         :if ([:len [/file find where {file}]] > 0) do={{ /file remove [find where {file}] }} }}",
        any = location.any_disk_filter(),
        file = location.file_filter(),
    )
}

/// Finds the script object with the label of an entry of the trash.
fn label_object(fence: &FenceName, volume: &VolumeId) -> String {
    format!("where name=\"{}{volume}\"", label_prefix(fence))
}

/// Adds an empty label, unless the entry has one.
fn add_label(fence: &FenceName, volume: &VolumeId) -> String {
    format!(
        ":if ([:len [/system script find {}]] = 0) do={{ /system script add name=\"{}{volume}\" source=\"\" }}",
        label_object(fence, volume),
        label_prefix(fence)
    )
}

fn remove_label(fence: &FenceName, volume: &VolumeId) -> String {
    let object = label_object(fence, volume);
    format!(":if ([:len [/system script find {object}]] > 0) do={{ /system script remove [find {object}] }}")
}

/// Stores the label, which has only hexadecimal digits and a dot. Then ends the export and marks the disk, in one command.
pub(super) fn discard(
    fence: &FenceName,
    number: FenceNumber,
    location: &Location,
    mark: &Mark,
    label: &str,
) -> String {
    let (add, object) = (add_label(fence, &location.volume), label_object(fence, &location.volume));
    let [short, long] = location
        .own_disk_filters()
        .map(|own| set(&own, &format!("nvme-tcp-export=no nvme-tcp-server-nqn=\"{mark}\"")));
    fenced(
        fence,
        number,
        location,
        &format!("{add}; /system script set [find {object}] source=\"{label}\"; {short}; {long}"),
    )
}

fn marked_disk_filters(location: &Location, mark: &Mark) -> [String; 2] {
    location.own_disk_filters().map(|own| format!("{own} and nvme-tcp-server-nqn=\"{mark}\""))
}

/// Exports the disk with this mark again. Its label keeps it from the removal of orphans.
pub(super) fn undelete(fence: &FenceName, spec: &DiskSpec, mark: &Mark) -> String {
    let [short, long] =
        marked_disk_filters(&Location::from(spec), mark).map(|own| set(&own, &export_properties(spec)));
    format!("{}; {short}; {long}; :put \"{DONE}\"", add_label(fence, &spec.volume))
}

/// Removes the disk with this mark, its file, and last its label. Without a mark, the disk is gone already.
pub(super) fn purge(fence: &FenceName, location: &Location, mark: Option<&Mark>) -> String {
    format!(
        "{}; :if ([:len [/disk find where {}]] = 0) do={{ {} }}; :put \"{DONE}\"",
        mark.map_or_else(
            || remove_unused_file(location),
            |mark| removal(location, marked_disk_filters(location, mark))
        ),
        location.any_disk_filter(),
        remove_label(fence, &location.volume)
    )
}

/// Removes the label of a volume that has come back.
pub(super) fn forget(fence: &FenceName, volume: &VolumeId) -> String {
    format!(
        ":if ([:len [/disk find where file-path~\"/{volume}\" and nvme-tcp-export=no]] = 0) do={{ {} }}; \
         :put \"{DONE}\"",
        remove_label(fence, volume)
    )
}

/// Changes only the fence, which invalidates all earlier attempts, and prints the state that they have left.
pub(super) fn barrier(fence: &FenceName, number: FenceNumber, location: &Location) -> String {
    format!("{{ {}; {} }}", pass_fence(fence, number), print_result(location))
}

/// Reads the fence into `$f`; stops the script if it is not a number.
fn read_fence(fence: &FenceName) -> String {
    format!(
        ":local f [:tonum [/system script get [find where name=\"{fence}\"] source]]; \
         :if ([:typeof $f] != \"num\") do={{ :error \"fence unreadable\" }}"
    )
}

fn fenced(fence: &FenceName, number: FenceNumber, location: &Location, change: &str) -> String {
    format!("{{ {}; {change}; {} }}", pass_fence(fence, number), print_result(location))
}

/// Compares and stores the number. Scripts of two sessions may interleave: if both have passed the
/// comparison, the second comparison stops the one whose number was overwritten.
fn pass_fence(fence: &FenceName, number: FenceNumber) -> String {
    let number = number.raw();
    let newest = if planted::is(planted::Bug::NoFence) { u64::MAX >> 1 } else { number };
    format!(
        "{read}; :if ({newest} <= $f) do={{ :error \"{STALE}$f\" }}; \
         /system script set [find where name=\"{fence}\"] source=\"{number}\"; \
         :local g [:tonum [/system script get [find where name=\"{fence}\"] source]]; \
         :if ($g != {number}) do={{ :error \"{STALE}$g\" }}",
        read = read_fence(fence),
    )
}

fn print_result(location: &Location) -> String {
    format!("{}; :put \"{DONE}\"", print_locations(std::slice::from_ref(location)))
}

/// Sets properties of the disks that match `filter`. Skipped if there are none, because it is not proven what
/// `set` does then.
fn set(filter: &str, properties: &str) -> String {
    format!(
        ":if ([:len [/disk find where {filter}]] > 0) do={{ /disk set [find where {filter}] {properties} }}"
    )
}

/// The mount point of the pool that contains `directory`: the first path component.
fn mount_point(directory: &AppliancePath) -> &str {
    let path = directory.as_str().trim_start_matches('/');
    path.split_once('/').map_or(path, |(first, _)| first)
}

#[cfg(test)]
mod tests {
    use types::{ByteSize, Nqn};

    use super::*;

    const ID: &str = "pvc-0b4fb0c0-5f5a-4a53-a6d8-2f6f4b1ff001";

    fn spec() -> DiskSpec {
        let volume = VolumeId::parse(ID).unwrap();
        DiskSpec {
            has_legacy_name: false,
            is_preallocated: false,
            is_read_only: false,
            requester: Default::default(),
            volume,
            directory: AppliancePath::parse("/storage-pool/csi").unwrap(),
            size: ByteSize::exactly(1_649_267_441_664).unwrap(),
            nqn: Nqn::parse("nqn.2000-02.com.mikrotik:v").unwrap(),
            nvme_port: 4420,
        }
    }

    #[test]
    fn a_disk_is_added_unmounted_uncompressed_and_with_its_exact_size() {
        let script = create(&FenceName::parse("f").unwrap(), FenceNumber::from_raw(5), &spec());
        let add = "/disk add type=file \
                   file-path=\"/storage-pool/csi/pvc-0b4fb0c0-5f5a-4a53-a6d8-2f6f4b1ff001.img\" \
                   file-size=1649267441664 slot=\"0b4fb0c05f5a4a53a6d82f6f4b1ff001\" mount-filesystem=no \
                   compress=no nvme-tcp-export=yes nvme-tcp-server-port=4420 \
                   nvme-tcp-server-nqn=\"nqn.2000-02.com.mikrotik:v\"";
        assert!(script.contains(add), "{script}");
    }

    #[test]
    fn every_change_compares_and_stores_the_fence_first() {
        let (fence, number) = (FenceName::parse("f").unwrap(), FenceNumber::from_raw(5));
        let spec = spec();
        for script in [
            create(&fence, number, &spec),
            export(&fence, number, &spec),
            resize(&fence, number, &spec),
            allow_hosts(&fence, number, &spec, "nqn.a,nqn.b"),
            remove(&fence, number, &Location::from(&spec)),
        ] {
            let at = |text: &str| script.find(text).unwrap_or_else(|| panic!("{text} in {script}"));
            let compare = at(":if (5 <= $f) do={ :error \"stale fence $f\" }");
            let store = at("/system script set [find where name=\"f\"] source=\"5\"");
            let again = at(":if ($g != 5) do={ :error \"stale fence $g\" }");
            let act = ["/disk add", "/disk set", "/disk remove", "/file remove"];
            let act = act.iter().filter_map(|text| script.find(text)).min().unwrap();
            assert!(compare < store && store < again && again < act, "{script}");
        }
    }

    #[test]
    fn an_export_neither_adds_nor_removes_disks() {
        let script = export(&FenceName::parse("f").unwrap(), FenceNumber::from_raw(5), &spec());
        assert!(!script.contains("/disk add") && !script.contains("remove"), "{script}");
    }

    #[test]
    fn a_fence_name_cannot_end_its_quoted_string() {
        for text in ["", "a b", "a\"b", "a$b", "a;b", "a]b", "a\\b", "a\nb"] {
            assert_eq!(FenceName::parse(text), None, "{text:?}");
        }
        assert_eq!(FenceName::parse(&"a".repeat(65)), None);
    }
}
