//! The options of `mkfs` that a StorageClass may set (`mkfsOptions`).
//!
//! There is a list for each tool, mke2fs(8) and mkfs.xfs(8), with options that shape the file system. Not
//! allowed are options that
//! - disable the tool's own checks, or only simulate (`-F`, `-f`, `-C` of XFS, `-n`, `-N` of XFS);
//! - name a file or another device (`-d`, `-l`, `-z`, `-p`, `-c`, `device=`, `logdev=`, `rtdev=`,
//!   `journal_dev`), or create a file system that does not cover the whole device (`offset=`, `-d size=`, a
//!   size);
//! - set an identity that all volumes of the class would share (`-U`, `-L`, `uuid=`);
//! - assume an empty device without proof (`assume_storage_prezeroed`), or need a format that the kernel is
//!   going to drop (`crc=0`).

use std::fmt;

use thiserror::Error;
use types::{FsType, MkfsOptions};

/// The part of a refused word that an error shows.
const MAX_SHOWN_BYTES: usize = 40;

/// The value of an option, in the same word or in the next one.
#[derive(Debug, Clone, Copy)]
enum Value {
    None,
    /// May have a unit.
    Number,
    /// Names from a list, separated by commas. Each may have a `^` before it, or `=` and a value after it.
    Names(&'static [&'static str]),
}

/// An allowed option, `-` and its letter, with its value.
type Allowed = (&'static str, Value);

const EXT4: &[Allowed] = &[
    ("-b", Value::Number),
    ("-C", Value::Number),
    ("-D", Value::None),
    (
        "-E",
        Value::Names(&[
            "discard",
            "lazy_itable_init",
            "lazy_journal_init",
            "mmp_update_interval",
            "nodiscard",
            "num_backup_sb",
            "orphan_file_size",
            "packed_meta_blocks",
            "quotatype",
            "resize",
            "root_owner",
            "stride",
            "stripe_width",
        ]),
    ),
    ("-g", Value::Number),
    ("-G", Value::Number),
    ("-i", Value::Number),
    ("-I", Value::Number),
    ("-J", Value::Names(&["fast_commit_size", "size"])),
    ("-m", Value::Number),
    ("-N", Value::Number),
    (
        "-O",
        Value::Names(&[
            "64bit",
            "bigalloc",
            "dir_index",
            "dir_nlink",
            "ea_inode",
            "encrypt",
            "ext_attr",
            "extent",
            "extra_isize",
            "fast_commit",
            "filetype",
            "flex_bg",
            "has_journal",
            "huge_file",
            "inline_data",
            "large_dir",
            "large_file",
            "meta_bg",
            "metadata_csum",
            "metadata_csum_seed",
            "mmp",
            "orphan_file",
            "project",
            "quota",
            "resize_inode",
            "sparse_super",
            "sparse_super2",
            "stable_inodes",
            "uninit_bg",
            "verity",
        ]),
    ),
    ("-T", Value::Names(&["big", "default", "huge", "largefile", "largefile4", "news", "small"])),
];

const XFS: &[Allowed] = &[
    ("-b", Value::Names(&["size"])),
    (
        "-d",
        Value::Names(&[
            "agcount",
            "agsize",
            "cowextsize",
            "extszinherit",
            "noalign",
            "su",
            "sunit",
            "sw",
            "swidth",
        ]),
    ),
    ("-i", Value::Names(&["maxpct", "nrext64", "perblock", "size", "sparse"])),
    ("-K", Value::None),
    ("-l", Value::Names(&["size", "su", "sunit"])),
    ("-m", Value::Names(&["bigtime", "finobt", "inobtcount", "reflink", "rmapbt"])),
    ("-n", Value::Names(&["size", "version"])),
    ("-s", Value::Names(&["size"])),
];

/// Why the options of a StorageClass are refused.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum MkfsOptionRefused {
    #[error("{word:?} is not an allowed option of mkfs.{fs_type}; allowed are {allowed}")]
    Unknown { word: String, fs_type: &'static str, allowed: String },
    #[error("{option} of mkfs.{fs_type} must not have the value {value:?}; allowed is {allowed}")]
    Value {
        option: &'static str,
        fs_type: &'static str,
        /// The invalid part of the value.
        value: String,
        allowed: String,
    },
}

/// Whether a StorageClass may set all of these options for `fs_type`.
pub(crate) fn check(options: &MkfsOptions, fs_type: FsType) -> Result<(), MkfsOptionRefused> {
    let listed = match fs_type {
        FsType::Ext4 => EXT4,
        FsType::Xfs => XFS,
    };
    let mut words = options.options();
    while let Some(word) = words.next() {
        let known = listed.iter().find_map(|(option, takes)| {
            let attached = word.strip_prefix(option)?;
            Some((*option, *takes, attached))
        });
        let Some((option, takes, attached)) = known else {
            let allowed = listed.iter().map(|(option, _)| *option).collect::<Vec<_>>().join(" ");
            return Err(MkfsOptionRefused::Unknown { word: shown(word), fs_type: fs_type.as_str(), allowed });
        };
        let value = match takes {
            Value::None => attached,
            Value::Number | Value::Names(_) if !attached.is_empty() => attached,
            Value::Number | Value::Names(_) => words.next().unwrap_or_default(),
        };
        takes.check(value).map_err(|part| MkfsOptionRefused::Value {
            option,
            fs_type: fs_type.as_str(),
            value: shown(part),
            allowed: takes.to_string(),
        })?;
    }
    Ok(())
}

impl Value {
    /// Returns the invalid part of `value`, if there is one.
    fn check<'a>(&self, value: &'a str) -> Result<(), &'a str> {
        match self {
            Self::None => value.is_empty().ok_or(value),
            Self::Number => {
                let is_number = value.starts_with(|c: char| c.is_ascii_digit())
                    && value.chars().all(|c| c.is_ascii_alphanumeric() || c == '.');
                is_number.ok_or(value)
            }
            Self::Names(names) => {
                let is_listed = |part: &str| {
                    let name = part.split('=').next().unwrap_or_default();
                    names.contains(&name.trim_prefix('^'))
                };
                value.split(',').find(|part| !is_listed(part)).map_or(Ok(()), Err)
            }
        }
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("no value"),
            Self::Number => f.write_str("a number"),
            Self::Names(names) => f.write_str(&names.join(" ")),
        }
    }
}

/// The part of a word that an error shows. [`MkfsOptions`] has only one-byte characters.
fn shown(word: &str) -> String {
    word.chars().take(MAX_SHOWN_BYTES).collect()
}

#[cfg(test)]
mod tests {
    use super::{FsType, MkfsOptionRefused, MkfsOptions};

    fn check(fs_type: FsType, text: &str) -> Result<(), MkfsOptionRefused> {
        let options = MkfsOptions::parse(text).unwrap_or_else(|error| panic!("{text:?} {error}"));
        super::check(&options, fs_type)
    }

    #[test]
    fn options_that_shape_the_file_system_are_allowed() {
        for text in [
            "-m 0",
            "-m0.5 -i 65536",
            "-b 4096 -I 256 -N 1000000",
            "-E lazy_itable_init=0,lazy_journal_init=0,nodiscard",
            "-E root_owner=1000:1000,stride=32,stripe_width=64",
            "-O ^has_journal,metadata_csum,project -T largefile",
            "-J size=64  -D",
            "-O bigalloc -C 64k -G 16 -g 8192",
        ] {
            assert_eq!(check(FsType::Ext4, text), Ok(()), "{text:?}");
        }
        for text in [
            "-K",
            "-b size=4096 -s size=4k",
            "-m reflink=1,rmapbt=1,bigtime=1 -i size=1024,maxpct=5,sparse=1",
            "-d agcount=4,su=64k,sw=4 -l size=64m,su=64k -n size=8192,version=ci",
            "-d noalign",
        ] {
            assert_eq!(check(FsType::Xfs, text), Ok(()), "{text:?}");
        }
    }

    #[test]
    fn dangerous_options_are_refused_by_name() {
        let ext4 = [
            ("-F", "-F"),
            ("-FF", "-FF"),
            ("-m 0 -F", "-F"),
            ("-DF", "F"),
            ("-n", "-n"),
            ("-S", "-S"),
            ("-c", "-c"),
            ("-b 4096 100000", "100000"),
            ("-D sdb", "sdb"),
            ("-m 0 sdb 100", "sdb"),
            ("-J device=sdb", "device=sdb"),
            ("-J size=8,device=LABEL=x", "device=LABEL=x"),
            ("-E offset=4096", "offset=4096"),
            ("-Eoffset=4096", "offset=4096"),
            ("-E nodiscard,offset=1", "offset=1"),
            ("-E assume_storage_prezeroed=1", "assume_storage_prezeroed=1"),
            ("-E test_fs", "test_fs"),
            ("-O journal_dev", "journal_dev"),
            ("-O 64bit,JOURNAL_DEV", "JOURNAL_DEV"),
            ("-O FEATURE_I3", "FEATURE_I3"),
            ("-d dir", "-d"),
            ("-l list", "-l"),
            ("-z undo", "-z"),
            ("-U random", "-U"),
            ("-L data", "-L"),
            ("-M mnt", "-M"),
            ("-t ext2", "-t"),
            ("-o hurd", "-o"),
            ("-e panic", "-e"),
            ("-r 0", "-r"),
            ("-q", "-q"),
            ("-v", "-v"),
            ("-V", "-V"),
            ("-R stride=1", "-R"),
            ("-K", "-K"),
            ("-m -F", "-F"),
            ("-m", ""),
            ("-b", ""),
            ("-b x", "x"),
            ("-b 4=5", "4=5"),
            ("-E stride=4,,offset=1", ""),
            ("-O -F", "-F"),
            ("-E ", ""),
            ("--", "--"),
            ("-", "-"),
            ("-T floppy", "floppy"),
            ("-E ^^discard", "^^discard"),
            ("-O ^", "^"),
        ];
        let xfs = [
            ("-f", "-f"),
            ("-Kf", "f"),
            ("-K -f", "-f"),
            ("-C", "-C"),
            ("-N", "-N"),
            ("-p proto", "-p"),
            ("-c options=x", "-c"),
            ("-r rtdev=sdb", "-r"),
            ("-l logdev=sdb", "logdev=sdb"),
            ("-l size=64m,logdev=sdb", "logdev=sdb"),
            ("-l internal=0", "internal=0"),
            ("-d name=sdb", "name=sdb"),
            ("-d file", "file"),
            ("-d size=1g", "size=1g"),
            ("-d agcount=4,size=1g", "size=1g"),
            ("-d rtinherit=1", "rtinherit=1"),
            ("-m uuid=x", "uuid=x"),
            ("-m crc=0", "crc=0"),
            ("-L data", "-L"),
            ("-q", "-q"),
            ("-V", "-V"),
            ("--force", "--force"),
            ("-K sdb", "sdb"),
            ("-b 4096", "4096"),
            ("-b", ""),
            ("-m 0", "0"),
        ];
        let ext4 = ext4.map(|(text, part)| (FsType::Ext4, text, part));
        let xfs = xfs.map(|(text, part)| (FsType::Xfs, text, part));
        for (fs_type, text, part) in ext4.into_iter().chain(xfs) {
            let found = match check(fs_type, text) {
                Err(MkfsOptionRefused::Unknown { word, .. }) => word,
                Err(MkfsOptionRefused::Value { value, .. }) => value,
                Ok(()) => panic!("{text:?} was allowed for {}", fs_type.as_str()),
            };
            assert_eq!(found, part, "{text:?} for {}", fs_type.as_str());
        }
    }

    #[test]
    fn a_refusal_is_short_and_lists_the_allowed_options() {
        let word = format!("-Z{}", "x".repeat(400));
        let value = format!("-O {}", "x".repeat(400));
        let unknown = check(FsType::Ext4, &word).unwrap_err().to_string();
        assert!(unknown.len() < 300 && unknown.contains("mkfs.ext4; allowed are -b -C -D"), "{unknown}");
        let wrong = check(FsType::Ext4, &value).unwrap_err().to_string();
        assert!(wrong.len() < 600 && wrong.contains("64bit bigalloc"), "{wrong}");
    }
}
