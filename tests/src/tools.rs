//! Paths of the programs under test. They are built before the tests, into the tests' own target directory.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use lab::freshness::{ensure_current, file_of_release, program_of_release, programs_of};

/// The solution if a program is missing. Tests never skip it.
const REMEDY: &str = "run tests/all, which builds it";

/// In the gate, this is the release's program.
pub fn rds_csi() -> Result<PathBuf> {
    program_of_release().map_or_else(rds_csi_with_simulations, existing)
}

pub fn rds_csi_with_simulations() -> Result<PathBuf> {
    built("rds-csi")
}

/// The program as in the container image: without the feature `development`.
pub fn rds_csi_of_image() -> Result<PathBuf> {
    current(
        Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target").join("program-of-image/debug/rds-csi"),
    )
}

/// The same, statically linked.
pub fn static_rds_csi() -> Result<PathBuf> {
    if let Some(program) = file_of_release("rds-csi") {
        return existing(program);
    }
    let target = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target");
    current(target.join("static-program/debug/rds-csi")).context("run tests/vm/build-static-program")
}

/// The program in the lab's virtual machines. With `OPTIMIZED_GUESTS` set, it is compiled as for an installation: an emulated
/// processor is busy with an unoptimized one even while nothing happens.
pub fn rds_csi_of_guests() -> Result<PathBuf> {
    if std::env::var_os("OPTIMIZED_GUESTS").is_none() || program_of_release().is_some() {
        return rds_csi();
    }
    current(Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target").join("release/rds-csi"))
        .context("run cargo build --release --package rds-csi --no-default-features")
}

pub fn kubectl_rds() -> Result<PathBuf> {
    built("kubectl-rds")
}

/// The agent in the guests of the VM tests.
pub fn vm_agent() -> Result<PathBuf> {
    built("vm-agent")
}

fn built(name: &str) -> Result<PathBuf> {
    let test = std::env::current_exe().context("cannot find this test's own file")?;
    let directory = programs_of(&test).context("this test is not in a target directory")?;
    current(directory.join(name))
}

/// The released `rds-csi` of `commit`.
pub fn released(commit: &str) -> Result<PathBuf> {
    let tools = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target").join("tools");
    let program = tools.join(commit).join("rds-csi");
    ensure!(program.is_file(), "{} is missing: run tests/released/prepare", program.display());
    Ok(program)
}

pub fn csi_sanity() -> Result<PathBuf> {
    existing(Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target").join("tools/csi-sanity"))
}

pub fn helm() -> Result<PathBuf> {
    existing(Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("target").join("tools/helm"))
}

fn current(program: PathBuf) -> Result<PathBuf> {
    let program = existing(program)?;
    ensure_current(&program)?;
    Ok(program)
}

fn existing(program: PathBuf) -> Result<PathBuf> {
    ensure!(program.is_file(), "{} is missing: {REMEDY}", program.display());
    Ok(program)
}
