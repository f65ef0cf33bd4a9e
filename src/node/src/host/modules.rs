//! Loads kernel modules. One that is loaded or built in needs no file and no program.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;

use linux::tool;

use super::{PROGRAM_LIMIT, ROOT, run_on_host, success};
use crate::in_use::Roots;

/// Returns the modules that are still missing, each with the reason.
pub(super) async fn load<'a>(modules: &'a [String], roots: &Roots) -> Vec<(&'a str, String)> {
    let mut missing = Vec::new();
    for module in modules.iter().filter(|module| !is_in_kernel(module, roots)) {
        if let Err(why) = load_one(module, roots).await {
            missing.push((module.as_str(), why));
        }
    }
    missing
}

fn is_in_kernel(module: &str, roots: &Roots) -> bool {
    let file_systems = fs::read_to_string(roots.proc.join("filesystems")).unwrap_or_default();
    roots.sysfs.join("module").join(module.replace('-', "_")).exists()
        || file_systems.split_whitespace().any(|name| name == module)
}

/// The image's `modprobe` serves a host that has none. The host's own knows where else its modules are, and how they are compressed.
async fn load_one(module: &str, roots: &Roots) -> Result<(), String> {
    let arguments = ["--dirname", ROOT, "--", module].map(OsStr::new);
    let Err(of_image) = success(tool::run("modprobe", &arguments, PROGRAM_LIMIT).await) else {
        return Ok(());
    };
    let of_kernel = fs::read_to_string(roots.proc.join("sys/kernel/modprobe")).unwrap_or_default();
    if of_kernel.trim().is_empty() {
        return Err(of_image);
    }
    success(run_on_host(Path::new(of_kernel.trim()), &["--", module]).await)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::in_use::simulated::SimulatedMachine;

    #[tokio::test]
    async fn only_a_module_that_the_kernel_lacks_needs_a_program() {
        let machine = SimulatedMachine::new();
        machine.write("sys/module/is_loaded/refcnt", "0");
        machine.write("proc/filesystems", "nodev\tsysfs\n\tbuiltfs\n");
        let modules = ["is-loaded", "builtfs", "rds-csi-has-no-such-module"].map(str::to_owned);
        let missing = load(&modules, &machine.roots()).await;
        assert!(
            matches!(&missing[..], [("rds-csi-has-no-such-module", why)] if !why.is_empty()),
            "{missing:?}"
        );
    }
}
