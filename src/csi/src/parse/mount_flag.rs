//! The mount options that a StorageClass or PersistentVolume may set (`mount_flags`).
//!
//! There is a list of allowed options, because others name another device (`logdev=`), skip recovery
//! (`norecovery`), or are different operations (`bind`, `remount`).

use types::{AccessType, FsType};

use super::field::quoted;
use super::{Access, Capability, RequestError};

/// For one capability.
pub const MAX_MOUNT_FLAGS: usize = 16;

/// The value after an option's name and `=`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Value {
    None,
    /// Up to nine digits.
    Number,
    /// One of these words.
    Word(&'static [&'static str]),
}

/// An option of mount(8), or of both file systems.
const ANY: Option<FsType> = None;
const EXT4: Option<FsType> = Some(FsType::Ext4);
const XFS: Option<FsType> = Some(FsType::Xfs);

/// Name, value, and the file system that has the option.
const ALLOWED: &[(&str, Value, Option<FsType>)] = &[
    ("ro", Value::None, ANY),
    ("rw", Value::None, ANY),
    ("sync", Value::None, ANY),
    ("async", Value::None, ANY),
    ("dirsync", Value::None, ANY),
    ("atime", Value::None, ANY),
    ("noatime", Value::None, ANY),
    ("diratime", Value::None, ANY),
    ("nodiratime", Value::None, ANY),
    ("relatime", Value::None, ANY),
    ("norelatime", Value::None, ANY),
    ("strictatime", Value::None, ANY),
    ("lazytime", Value::None, ANY),
    ("nolazytime", Value::None, ANY),
    ("nodev", Value::None, ANY),
    ("noexec", Value::None, ANY),
    ("nosuid", Value::None, ANY),
    ("discard", Value::None, ANY),
    ("nodiscard", Value::None, ANY),
    ("barrier", Value::None, EXT4),
    ("commit", Value::Number, EXT4),
    ("stripe", Value::Number, EXT4),
    ("data", Value::Word(&["ordered", "journal"]), EXT4),
    ("errors", Value::Word(&["remount-ro", "panic"]), EXT4),
    ("delalloc", Value::None, EXT4),
    ("nodelalloc", Value::None, EXT4),
    ("inode64", Value::None, XFS),
    ("largeio", Value::None, XFS),
    ("nolargeio", Value::None, XFS),
    ("swalloc", Value::None, XFS),
    ("logbufs", Value::Number, XFS),
    ("sunit", Value::Number, XFS),
    ("swidth", Value::Number, XFS),
];

/// With this option a damaged file system would crash the node. It is accepted, because existing
/// StorageClasses have it, but replaced with `REMOUNT`, which only makes that volume read-only.
const PANIC: &str = "errors=panic";
const REMOUNT: &str = "errors=remount-ro";

/// An allowed option for `mount -o`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MountFlag(String);

impl MountFlag {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn parse(field: &str, text: &str) -> Result<Self, RequestError> {
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (text, None),
        };
        let kind = ALLOWED.iter().find(|(allowed, ..)| *allowed == name).map(|(_, kind, _)| *kind);
        let is_allowed = match (kind, value) {
            (Some(Value::None), None) => true,
            (Some(Value::Number), Some(value)) => {
                (1..=9).contains(&value.len()) && value.bytes().all(|b| b.is_ascii_digit())
            }
            (Some(Value::Word(words)), Some(value)) => words.contains(&value),
            (Some(Value::None | Value::Number | Value::Word(_)) | None, _) => false,
        };
        if is_allowed {
            return Ok(Self(if text == PANIC { REMOUNT } else { text }.to_owned()));
        }
        let names = ALLOWED.iter().map(|(allowed, ..)| *allowed).collect::<Vec<_>>().join(" ");
        Err(RequestError::invalid(field, format!("{} is not allowed; allowed are {names}", quoted(text))))
    }

    /// The only file system that has this option; `None` if both have it.
    fn only_of(&self) -> Option<FsType> {
        let name = self.0.split('=').next().unwrap_or_default();
        ALLOWED.iter().find(|(allowed, ..)| *allowed == name).and_then(|(_, _, only)| *only)
    }
}

impl Capability {
    /// Refuses mount flags that the volume's file system does not have. The kernel would refuse the mount
    /// with an error that looks like a damaged file system. `class_fs_type` is the file system of the
    /// volume's StorageClass, and `field` the name of the capability.
    pub fn check_mount_flags(&self, field: &str, class_fs_type: FsType) -> Result<(), RequestError> {
        let (Access::Mount { flags, .. }, AccessType::Mount { fs_type }) =
            (&self.access, self.access_type(class_fs_type))
        else {
            return Ok(());
        };
        for (index, flag) in flags.iter().enumerate() {
            if let Some(only) = flag.only_of().filter(|only| *only != fs_type) {
                let problem = format!(
                    "{} is an option of {}, but the volume has {}; remove it from mountOptions of the \
                     StorageClass, and of the PersistentVolume if there is one",
                    flag.as_str(),
                    only.as_str(),
                    fs_type.as_str()
                );
                return Err(RequestError::invalid(format!("{field}.mount.mount_flags[{index}]"), problem));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use types::AccessMode;

    use super::*;

    #[test]
    fn options_of_the_other_file_system_are_refused_by_name() {
        let check = |fs_type, class, flags: &[&str]| {
            let flags = flags.iter().map(|flag| MountFlag::parse("f", flag).unwrap()).collect();
            let access = Access::Mount { fs_type, flags };
            let capability = Capability { access_mode: AccessMode::SingleNodeWriter, access };
            capability.check_mount_flags("volume_capability", class).map_err(|error| error.to_string())
        };
        let (ext4, xfs) = (FsType::Ext4, FsType::Xfs);
        for (fs_type, class, flags) in [
            (None, ext4, &["noatime", "discard", "commit=30", "errors=panic"][..]),
            (None, xfs, &["noatime", "discard", "inode64", "logbufs=8"]),
            (Some(xfs), ext4, &["largeio"]),
            (Some(ext4), xfs, &["data=ordered"]),
        ] {
            assert_eq!(check(fs_type, class, flags), Ok(()), "{flags:?}");
        }
        for (fs_type, class, flag, words) in [
            (None, ext4, "inode64", "inode64 is an option of xfs, but the volume has ext4"),
            (Some(ext4), xfs, "sunit=8", "sunit=8 is an option of xfs, but the volume has ext4"),
            (None, xfs, "commit=5", "commit=5 is an option of ext4, but the volume has xfs"),
        ] {
            let refused = check(fs_type, class, &["ro", flag]).unwrap_err();
            assert!(refused.starts_with("volume_capability.mount.mount_flags[1]: "), "{refused}");
            assert!(refused.contains(words) && refused.contains("mountOptions"), "{refused}");
        }
    }

    #[test]
    fn allowed_options_are_accepted() {
        for text in ["noatime", "ro", "commit=30", "data=ordered", "errors=remount-ro", "discard"] {
            assert_eq!(MountFlag::parse("f", text).unwrap().as_str(), text);
        }
    }

    #[test]
    fn a_damaged_volume_does_not_crash_its_node() {
        assert_eq!(MountFlag::parse("f", "errors=panic").unwrap().as_str(), "errors=remount-ro");
    }

    #[test]
    fn other_options_are_refused() {
        for text in [
            "",
            "bind",
            "remount",
            "loop",
            "norecovery",
            "logdev=/dev/sda",
            "journal_path=/dev/sda",
            "context=x",
            "noatime,suid",
            "suid",
            "dev",
            "commit",
            "commit=",
            "commit=-1",
            "commit=1234567890",
            "data=writeback",
            "ro=1",
            "RO",
            "no atime",
            "errors=continue",
        ] {
            assert!(MountFlag::parse("f", text).is_err(), "{text:?}");
        }
    }
}
