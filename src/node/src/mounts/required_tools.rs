//! The programs that the node plugin runs. They are checked at start, so that an incomplete image fails at
//! once and not with the first volume that needs one. Only for the NVMe fabric: the others are for
//! development.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use linux::tool::TOOL_PATH;

/// Each tool and its Debian package.
const REQUIRED: &[(&str, &str)] = &[
    ("mount", "mount"),
    ("umount", "mount"),
    ("blkid", "util-linux"),
    ("blockdev", "util-linux"),
    ("mkfs.ext4", "e2fsprogs"),
    ("e2fsck", "e2fsprogs"),
    ("resize2fs", "e2fsprogs"),
    ("mkfs.xfs", "xfsprogs"),
    ("xfs_growfs", "xfsprogs"),
];

pub(crate) fn missing_tools() -> Vec<String> {
    missing_in(TOOL_PATH)
}

fn missing_in(path: &str) -> Vec<String> {
    let is_there = |tool: &str| path.split(':').any(|directory| is_program(&Path::new(directory).join(tool)));
    let missing = REQUIRED.iter().filter(|(tool, _)| !is_there(tool));
    missing.map(|(tool, package)| format!("{tool} (Debian's package {package})")).collect()
}

fn is_program(file: &Path) -> bool {
    const EXECUTABLE: u32 = 0o111;
    file.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & EXECUTABLE != 0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use super::*;

    #[test]
    fn all_missing_tools_are_listed() {
        let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let path = format!("{}:{}", first.path().display(), second.path().display());
        assert_eq!(missing_in(&path).len(), REQUIRED.len());
        for (index, (tool, _)) in REQUIRED.iter().enumerate().skip(2) {
            let file = [&first, &second][index % 2].path().join(tool);
            fs::write(&file, "").unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        }
        // A file that is not executable.
        fs::write(second.path().join("mount"), "").unwrap();
        assert_eq!(missing_in(&path), ["mount (Debian's package mount)", "umount (Debian's package mount)"]);
    }

    /// The tools in calls of [`linux::tool`], and the `mkfs` tools, which are chosen by name.
    fn called_in(source: &str) -> BTreeSet<String> {
        let calls =
            ["tool::run(\"", "tool::succeed(\""].into_iter().flat_map(|call| source.split(call).skip(1));
        let makers = source.split("=> \"mkfs.").skip(1).map(|rest| ("mkfs.", rest));
        let named = calls.map(|rest| ("", rest)).chain(makers);
        named.map(|(start, rest)| format!("{start}{}", rest.split('"').next().unwrap_or_default())).collect()
    }

    fn called_under(directory: &Path) -> BTreeSet<String> {
        let mut called = BTreeSet::new();
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                called.append(&mut called_under(&path));
            } else if !path.ends_with("required_tools.rs") {
                let text = fs::read_to_string(&path).unwrap();
                called.append(&mut called_in(text.split("#[cfg(test)]").next().unwrap_or_default()));
            }
        }
        called
    }

    #[test]
    fn the_list_has_every_tool_that_is_called() {
        let package = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut called = called_under(&package.join("src"));
        called.extend(called_under(&package.join("../linux/src")));
        // For the loop fabric, the host's modules and its shutdown. Without them, the plugin still serves volumes.
        assert!(["losetup", "modprobe", "nsenter", "sync"].into_iter().all(|tool| called.remove(tool)));
        let required: BTreeSet<String> = REQUIRED.iter().map(|(tool, _)| (*tool).to_owned()).collect();
        assert_eq!(called, required);
    }
}
