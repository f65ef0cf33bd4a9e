//! The exports of the simulated appliance. If there is an exporter, it is updated on each change of a disk.

use std::io;

use super::{Appliance, ErrorMessage, SimulatedDisk, file_name};
use crate::exporter::{Export, Exporter};

impl Appliance {
    /// Uses `exporter` for all further changes.
    pub(crate) fn export_with(&mut self, exporter: Exporter) {
        self.exporter = Some(exporter);
    }

    /// All exports. Disks without a backing file are skipped.
    pub(crate) fn exports(&self) -> Vec<Export> {
        let exported = self.contents.get().disks.values().filter(|disk| disk.exported);
        exported.filter_map(|disk| self.export_of(disk).ok()).collect()
    }

    fn export_of(&self, disk: &SimulatedDisk) -> Result<Export, ErrorMessage> {
        let file = self.backing.path(file_name(&disk.file_path))?.ok_or("failure: no backing file")?;
        Ok(Export { nqn: disk.nqn.clone(), port: disk.nvme_port, file })
    }

    /// Removes all real exports, as if the appliance were off.
    pub(crate) fn withdraw_exports(&self) {
        if let Some(Err(error)) = self.exporter.as_ref().map(Exporter::withdraw_all) {
            tracing::warn!(%error, "simulated appliance cannot remove its exports");
        }
    }

    /// Creates all real exports, as an appliance does when it starts.
    pub(crate) fn export_all(&self) {
        if let Some(exporter) = &self.exporter {
            exporter.export_all(&self.exports());
        }
    }

    /// Rejects an export whose NQN another exported disk uses: hosts of the other disk could write to this
    /// one. `id` is the disk's ID, if it already exists.
    pub(super) fn check_nqn_is_unused(
        &self,
        id: Option<u64>,
        disk: &SimulatedDisk,
    ) -> Result<(), ErrorMessage> {
        let is_taken = self.contents.disks_named(&disk.nqn).any(|(other_id, other)| {
            Some(*other_id) != id && other.exported && disk.exported && other.nqn == disk.nqn
        });
        if is_taken { Err("failure: nvme-tcp-server-nqn is in use".to_owned()) } else { Ok(()) }
    }

    /// Updates the real export when a disk changes from `before` to `after`; `None` means no disk. If that
    /// fails, the change is rejected and the previous export restored.
    pub(super) fn update_export(
        &self,
        before: Option<&SimulatedDisk>,
        after: Option<&SimulatedDisk>,
    ) -> Result<(), ErrorMessage> {
        let Some(exporter) = &self.exporter else { return Ok(()) };
        let (before, after) = (before.filter(|disk| disk.exported), after.filter(|disk| disk.exported));
        let moved = match (before, after) {
            (Some(before), Some(after)) => before.nqn != after.nqn || before.nvme_port != after.nvme_port,
            (None, _) | (_, None) => true,
        };
        let export_of = |disk| self.export_of(disk).map_err(io::Error::other);
        let update = || {
            if let Some(before) = before.filter(|_| moved) {
                exporter.withdraw(&before.nqn)?;
            }
            let Some(after) = after.map(export_of).transpose()? else { return Ok(()) };
            if !moved && exporter.is_offered(&after) {
                exporter.announce_size(&after.nqn)
            } else {
                exporter.export(&after)
            }
        };
        let restore = |disk| {
            let export = export_of(disk)?;
            if exporter.is_offered(&export) { Ok(()) } else { exporter.export(&export) }
        };
        update().map_err(|error: io::Error| {
            tracing::warn!(%error, "simulated appliance cannot change an export");
            if let Some(Err(error)) = before.map(restore) {
                tracing::error!(%error, "simulated appliance cannot restore the previous export");
            }
            format!("failure: {error}")
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::net::Ipv4Addr;
    use std::path::Path;

    use super::*;
    use crate::appliance::{Arguments, Contents};
    use crate::config::SimulatorConfig;
    use crate::exporter::NvmetTarget;
    use crate::script::value::Value;

    const PORT: u16 = 4420;

    /// An appliance with an exported disk `a`. Its exporter writes to a plain directory and has not exported
    /// anything yet.
    fn appliance(directory: &Path) -> Appliance {
        let backing_directory = Some(directory.join("files"));
        let config = SimulatorConfig { backing_directory, ..SimulatorConfig::default() };
        let mut appliance = Appliance::new(Contents::default(), &config);
        let configfs = directory.join("nvmet");
        fs::create_dir(&configfs).unwrap();
        let target = NvmetTarget { configfs, listen: Ipv4Addr::UNSPECIFIED.into() };
        appliance.export_with(Exporter::start(target, &[]).unwrap());
        appliance.plant_disk(SimulatedDisk {
            slot: "a".to_owned(),
            file_path: "/storage-pool/a.img".to_owned(),
            size_bytes: 4096,
            mount_filesystem: false,
            compress: false,
            exported: true,
            nvme_port: PORT,
            nqn: "nqn.a".to_owned(),
            allowed_hosts: String::new(),
        });
        appliance
    }

    fn is_offered(directory: &Path, nqn: &str) -> bool {
        directory.join(format!("nvmet/ports/{PORT}/subsystems/{nqn}")).is_symlink()
    }

    fn arguments(pairs: &[(&str, &str)]) -> Arguments {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), Value::Text((*value).to_owned()))).collect()
    }

    #[test]
    fn a_missing_export_is_created_on_the_next_change_of_its_disk() {
        let directory = tempfile::tempdir().unwrap();
        let mut appliance = appliance(directory.path());
        appliance.set_disk("*1", &arguments(&[("file-size", "8192")])).unwrap();
        assert!(is_offered(directory.path(), "nqn.a"));
        // A further change only updates the size.
        appliance.set_disk("*1", &arguments(&[("file-size", "16384")])).unwrap();
        let size_attribute = "nvmet/subsystems/nqn.a/namespaces/1/revalidate_size";
        assert!(directory.path().join(size_attribute).exists());
    }

    #[test]
    fn a_failed_change_restores_the_previous_export() {
        let directory = tempfile::tempdir().unwrap();
        let mut appliance = appliance(directory.path());
        fs::create_dir_all(directory.path().join("nvmet/subsystems/nqn.b/namespaces/1")).unwrap();
        let refused = appliance.set_disk("*1", &arguments(&[("nvme-tcp-server-nqn", "nqn.b")]));
        assert!(refused.unwrap_err().contains("another program"));
        assert_eq!(appliance.disks()[0].nqn, "nqn.a");
        assert!(is_offered(directory.path(), "nqn.a"));
        assert!(!is_offered(directory.path(), "nqn.b"));
    }

    #[test]
    fn an_nqn_has_only_one_export() {
        let directory = tempfile::tempdir().unwrap();
        let mut appliance = appliance(directory.path());
        let add = |slot: &str, nqn: &str| {
            let path = format!("/storage-pool/{slot}.img");
            let file = [("type", "file"), ("file-path", &path), ("file-size", "4096"), ("slot", slot)];
            arguments(&[&file[..], &[("nvme-tcp-export", "yes"), ("nvme-tcp-server-nqn", nqn)]].concat())
        };
        assert!(appliance.add_disk(&add("b", "nqn.a"), true).unwrap_err().contains("in use"));
        assert_eq!(appliance.disks().len(), 1);
        appliance.add_disk(&add("c", "nqn.c"), true).unwrap();
        let id = appliance.items(crate::script::ast::Menu::Disk).pop().unwrap().id;
        let refused = appliance.set_disk(&id, &arguments(&[("nvme-tcp-server-nqn", "nqn.a")]));
        assert!(refused.unwrap_err().contains("in use"));
        // Setting the disk's own NQN again is allowed.
        appliance.set_disk(&id, &arguments(&[("nvme-tcp-server-nqn", "nqn.c")])).unwrap();
    }
}
