//! Other programs that would keep the pool from being unmounted, or its disk from being released.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use anyhow::{Result, bail, ensure};

/// The name of this program's processes. Set-up ends them, except itself.
const OWN_NAME: &str = "rds-csi";

struct Process {
    id: u32,
    name: String,
    /// In /proc.
    path: PathBuf,
}

impl Process {
    /// Without those that set-up ends.
    fn all() -> Result<Vec<Self>> {
        let mut found = Vec::new();
        for entry in fs::read_dir("/proc")?.flatten() {
            let Ok(id) = entry.file_name().to_string_lossy().parse() else { continue };
            let Ok(name) = fs::read_to_string(entry.path().join("comm")) else { continue };
            if name.trim() != OWN_NAME || id == std::process::id() {
                found.push(Self { id, name: name.trim().to_owned(), path: entry.path() });
            }
        }
        Ok(found)
    }

    fn uses(&self, directory: &Path) -> bool {
        let open = fs::read_dir(self.path.join("fd")).into_iter().flatten().flatten().map(|file| file.path());
        let is_inside = |link| fs::read_link(link).is_ok_and(|target| target.starts_with(directory));
        open.chain([self.path.join("cwd")]).any(is_inside)
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (process {})", self.name, self.id)
    }
}

/// Fails while a process has a file in the directory open, or works there.
pub(in crate::setup) fn refuse(directory: &Path) -> Result<()> {
    // A file system that has shut down cannot even be looked at.
    let directory = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let users =
        Vec::from_iter(Process::all()?.iter().filter(|it| it.uses(&directory)).map(ToString::to_string));
    ensure!(
        users.is_empty(),
        "{} has to be unmounted, but is in use by {}; end that, or leave the directory",
        directory.display(),
        users.join(", ")
    );
    Ok(())
}

/// Fails if one of the devices, given as `MAJOR:MINOR`, would stay mounted after the directory is unmounted here.
pub(in crate::setup) fn refuse_other_mounts(devices: &[&str], directory: &Path) -> Result<()> {
    let directory = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let own = mounts_of(std::process::id(), devices);
    if let Some(other) = own.iter().find(|mount| mount.target != directory) {
        bail!("the disk is also mounted at {}; unmount that", other.target.display());
    }
    let mut namespaces = BTreeSet::from([fs::read_link("/proc/self/ns/mnt")?]);
    let mut holders = Vec::new();
    for process in Process::all()? {
        let is_new = fs::read_link(process.path.join("ns/mnt")).is_ok_and(|it| namespaces.insert(it));
        let stays = |mount: &Mount| own.is_empty() || !mount.follows_others;
        if is_new && mounts_of(process.id, devices).iter().any(stays) {
            holders.push(process.to_string());
        }
    }
    ensure!(
        holders.is_empty(),
        "the disk is mounted in the namespace of {}, as in a container; stop that",
        holders.join(", ")
    );
    Ok(())
}

struct Mount {
    target: PathBuf,
    /// An unmount in another namespace can reach it.
    follows_others: bool,
}

/// None for a process that has ended.
fn mounts_of(process: u32, devices: &[&str]) -> Vec<Mount> {
    let table = fs::read(format!("/proc/{process}/mountinfo")).unwrap_or_default();
    let mut mounts = Vec::new();
    for line in String::from_utf8_lossy(&table).lines() {
        if let [_, _, device, _, target, _, tag, ..] = Vec::from_iter(line.split(' '))[..]
            && devices.contains(&device)
        {
            let follows_others = tag.starts_with("shared:") || tag.starts_with("master:");
            mounts.push(Mount { target: target.replace(r"\040", " ").into(), follows_others });
        }
    }
    mounts
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_process_with_its_directory_or_a_file_there_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let [mut inside, mut writing] = [(); 2].map(|()| Command::new("cat"));
        inside.current_dir(&directory);
        writing.stdout(fs::File::create(directory.path().join("file")).unwrap());
        for mut command in [inside, writing] {
            let mut user = command.stdin(Stdio::piped()).spawn().unwrap();
            let error = refuse(directory.path()).unwrap_err().to_string();
            assert!(error.contains(&format!("(process {})", user.id())), "{error}");
            user.wait().unwrap();
        }
        refuse(tempfile::tempdir().unwrap().path()).unwrap();
    }
}
