//! A machine that runs one program and ends. Its clock does not depend on the host's speed or load.

use anyhow::Result;

use super::artifacts::{Artifacts, Kernel};
use super::directory::LabDirectory;
use super::initrd::{self, Contents};
use super::machine::{Link, Machine, MachineSettings, initrd_path};

/// Returns the machine's console, which also stays in `target/vm/lab-NAME`.
pub async fn run_isolated(name: &str, kernel: Kernel, contents: &Contents<'_>) -> Result<String> {
    let artifacts = Artifacts::find()?;
    let directory = LabDirectory::claim(artifacts.lab(name))?;
    initrd::write_with(&artifacts, kernel, contents, &initrd_path(directory.path(), kernel))?;
    let settings = MachineSettings {
        name: name.to_owned(),
        kernel,
        forwards: Vec::new(),
        link: Link::Isolated,
        memory_mib: 4096,
        number: 0,
        disks: Vec::new(),
        can_discard: false,
        extras: None,
        more_arguments: Vec::new(),
        directory: directory.path().to_owned(),
    };
    let mut machine = Machine::new(&artifacts, settings);
    machine.start()?;
    machine.wait_until_off().await;
    Ok(machine.qemu_log() + &machine.console())
}
