//! The names of the kernel's subsystems, so that a request about one volume does not list them all.
//!
//! The kernel reports each subsystem that any program makes or removes (inotify), so the list is never behind. Where that does
//! not work, each use reads the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use types::{Nqn, VolumeId};

use crate::system::{Configfs, Watch};

#[derive(Debug, Default)]
pub(super) struct Listing {
    watch: Option<Box<dyn Watch>>,
    /// By [`volume_in`].
    names: BTreeMap<String, BTreeSet<String>>,
    /// The subsystems whose ID for NVMe controllers has yet to be read.
    pub(super) unread: BTreeSet<String>,
    ids: BTreeMap<String, u16>,
    /// How many subsystems have each ID.
    pub(super) taken: BTreeMap<u16, usize>,
}

/// An attachment's NQN ends with its volume. Empty for other names.
fn volume_in(name: &str) -> &str {
    Nqn::attachment_of(name).and(name.rsplit(':').next()).unwrap_or_default()
}

impl Listing {
    pub(super) fn update(&mut self, configfs: &dyn Configfs, directory: &Path) -> io::Result<()> {
        if let Some(changes) = self.watch.as_ref().and_then(|watch| watch.changes()) {
            for (name, is_made) in changes {
                self.remove(&name);
                if is_made {
                    self.add(name);
                }
            }
            return Ok(());
        }
        *self = Self::default();
        // First, so that nothing is missed in between.
        let watch = configfs.watch(directory);
        configfs.names(directory)?.into_iter().for_each(|name| self.add(name));
        self.watch = watch;
        Ok(())
    }

    fn add(&mut self, name: String) {
        self.unread.insert(name.clone());
        self.names.entry(volume_in(&name).to_owned()).or_default().insert(name);
    }

    fn remove(&mut self, name: &str) {
        self.unread.remove(name);
        if let Some(names) = self.names.get_mut(volume_in(name))
            && names.remove(name)
            && names.is_empty()
        {
            self.names.remove(volume_in(name));
        }
        if let Some(id) = self.ids.remove(name)
            && let Some(count) = self.taken.remove(&id).filter(|count| *count > 1)
        {
            self.taken.insert(id, count - 1);
        }
    }

    pub(super) fn set_id(&mut self, name: String, id: u16) {
        self.ids.insert(name, id);
        *self.taken.entry(id).or_default() += 1;
    }

    /// The subsystems that are named after the volume, and those whose names do not tell.
    pub(super) fn candidates_for(&self, volume: &VolumeId) -> Vec<String> {
        [volume.as_str(), ""].into_iter().filter_map(|key| self.names.get(key)).flatten().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use types::Generation;

    use super::*;
    use crate::ServerConfig;
    use crate::system::System;

    #[test]
    fn the_list_follows_other_programs_and_a_new_directory() {
        let (root, mut listing) = (tempfile::tempdir().unwrap(), Listing::default());
        let (directory, prefix) =
            (root.path().join("subsystems"), Nqn::parse("nqn.2000-02.com.example:csi").unwrap());
        let [one, two] = ["pvc-1", "pvc-2"].map(|name| VolumeId::parse(name).unwrap());
        let [of_one, of_two] = [&one, &two]
            .map(|volume| Nqn::of_attachment(&prefix, volume, Generation(1)).unwrap().to_string());
        let configfs = System::of(&ServerConfig::default()).configfs;
        let mut listed =
            || listing.update(&*configfs, &directory).map(|()| listing.candidates_for(&one)).unwrap();
        assert!(listed().is_empty());
        for _ in 0..2 {
            fs::create_dir_all(directory.join("other")).unwrap();
            assert_eq!(listed(), ["other"]);
            [&of_one, &of_two].iter().for_each(|name| fs::create_dir(directory.join(name)).unwrap());
            fs::remove_dir(directory.join("other")).unwrap();
            assert_eq!(listed(), [of_one.as_str()]);
            fs::remove_dir_all(&directory).unwrap();
        }
    }
}
