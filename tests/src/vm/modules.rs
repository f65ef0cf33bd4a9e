//! Resolves the dependencies of kernel modules.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// DRBD requests it at run time, and guests cannot load modules on request. Linux 6.12 has the algorithm built in.
const CHECKSUM_OF_DRBD: &str = "crc32c_cryptoapi";

/// A kernel module that can be loaded.
#[derive(Debug)]
pub(super) struct Module {
    pub(super) name: String,
    pub(super) content: Vec<u8>,
}

/// The `wanted` modules and their dependencies, in load order. `directory` is `lib/modules/VERSION`. Built-in
/// modules are left out. Fails if the kernel has no module with that name.
pub(super) fn in_order(directory: &Path, wanted: &[&str], scratch: &Path) -> Result<Vec<Module>> {
    let list = directory.join("modules.builtin");
    let builtin = fs::read_to_string(&list).with_context(|| format!("cannot read {}", list.display()))?;
    let mut search = Search {
        files: BTreeMap::new(),
        builtin: builtin.lines().filter_map(|line| module_name(Path::new(line))).collect(),
        scratch,
        found: Vec::new(),
    };
    collect(&directory.join("kernel"), &mut search.files)?;
    for name in wanted {
        search.add(name)?;
    }
    if wanted.contains(&"drbd") && search.files.contains_key(CHECKSUM_OF_DRBD) {
        search.add(CHECKSUM_OF_DRBD)?;
    }
    Ok(search.found)
}

struct Search<'a> {
    files: BTreeMap<String, PathBuf>,
    builtin: Vec<String>,
    scratch: &'a Path,
    found: Vec<Module>,
}

impl Search<'_> {
    fn add(&mut self, name: &str) -> Result<()> {
        let name = name.replace('-', "_");
        if self.builtin.contains(&name) || self.found.iter().any(|module| module.name == name) {
            return Ok(());
        }
        let file = self.files.get(&name).with_context(|| format!("the kernel has no module {name}"))?;
        let content = read(file, self.scratch)?;
        for needed in dependencies(&content) {
            self.add(&needed)?;
        }
        self.found.push(Module { name, content });
        Ok(())
    }
}

fn collect(directory: &Path, files: &mut BTreeMap<String, PathBuf>) -> Result<()> {
    for entry in fs::read_dir(directory).with_context(|| format!("cannot list {}", directory.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if let Some(name) = module_name(&path) {
            files.insert(name, path);
        }
    }
    Ok(())
}

/// `nvme_tcp` for `kernel/drivers/nvme/host/nvme-tcp.ko.xz`. The kernel treats `-` and `_` in names as equal.
fn module_name(path: &Path) -> Option<String> {
    let (name, _) = path.file_name()?.to_str()?.split_once(".ko")?;
    Some(name.replace('-', "_"))
}

/// Reads a module, decompressed and without debug information.
fn read(file: &Path, scratch: &Path) -> Result<Vec<u8>> {
    let plain = scratch.join("module.ko");
    if file.extension().is_some_and(|extension| extension == "xz") {
        let output = Command::new("xz").args(["--decompress", "--stdout"]).arg(file).output();
        let output = output.context("cannot run xz: install xz-utils (tests/all does)")?;
        ensure!(output.status.success(), "xz {} failed: {}", file.display(), output.status);
        fs::write(&plain, output.stdout)?;
    } else {
        fs::copy(file, &plain)?;
    }
    // Only tracing needs these sections, and loading them takes a third of a boot.
    let tracing = ["-R.BTF", "-R__mcount_loc", "-R_ftrace_events", "-R_ftrace_eval_map"];
    let status = Command::new("strip")
        .arg("--strip-debug")
        .args(tracing)
        .arg(&plain)
        .status()
        .context("cannot run strip")?;
    ensure!(status.success(), "cannot strip {}: {status}", file.display());
    Ok(fs::read(plain)?)
}

/// The dependencies in a module's `.modinfo` section: `depends=a,b`.
fn dependencies(content: &[u8]) -> Vec<String> {
    const KEY: &[u8] = b"\0depends=";
    let Some(start) = content.windows(KEY.len()).position(|window| window == KEY) else { return Vec::new() };
    let rest = &content[start + KEY.len()..];
    let line = rest.split(|byte| *byte == 0).next().unwrap_or_default();
    let names = String::from_utf8_lossy(line);
    names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dependencies_of_a_module_are_parsed() {
        let content = b"\x7fELF\0license=GPL\0depends=nvmet,nvme-fabrics\0retpoline=Y\0";
        assert_eq!(dependencies(content), ["nvmet", "nvme-fabrics"]);
        assert!(dependencies(b"\0depends=\0").is_empty());
        assert!(dependencies(b"license=GPL").is_empty());
    }

    #[test]
    fn module_names_are_normalized() {
        let names = ["kernel/a/nvme-tcp.ko", "nvme_tcp.ko.xz"].map(|path| module_name(Path::new(path)));
        assert_eq!(names, [Some("nvme_tcp".to_owned()), Some("nvme_tcp".to_owned())]);
        assert_eq!(module_name(Path::new("modules.order")), None);
    }
}
