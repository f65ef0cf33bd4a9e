//! Container images, made from local files. Nothing is pulled from a registry. `tests/kubernetes/build-image` builds
//! the driver's own.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tests::tools;
use tests::vm::{Artifacts, EXTRAS, copy_qemu_with};

use crate::cluster::program::{built, run, tree};

/// This machine's architecture, as images and Kubernetes name it.
pub(crate) const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// Image of the pods' sandboxes, and of the containers that use volumes.
/// It has the name that the examples use.
pub(crate) const BUSYBOX: &str = "busybox:1.37";
const LOADER: &str =
    if cfg!(target_arch = "aarch64") { "lib/ld-linux-aarch64.so.1" } else { "lib64/ld-linux-x86-64.so.2" };
pub(crate) const FIO: &str = "localhost/fio:1";
const DNS: &str = "localhost/coredns:1";
/// Repository of the driver's image.
pub(crate) const DRIVER: &str = "localhost/rds-csi";
/// The tag of this tree's image.
pub(crate) const CURRENT: &str = rds_csi::VERSION;
/// The simulated virt-launcher, which only waits.
pub(crate) const LAUNCHER: &str = "localhost/virt-launcher:1";
/// KubeVirt's commands in virt-launcher's and attachment pods, and what they execute here.
const LAUNCHER_PROGRAMS: [&str; 2] = ["virt-launcher-monitor", "container-disk"];
const WAIT: &str = "#!/bin/sh\ntrap 'exit 0' TERM\nsleep infinity &\nwait\n";

/// Creates all images in `directory`, and returns their archives.
pub(crate) fn create(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut archives = vec![
        busybox(&directory.join("busybox"))?,
        launcher(&directory.join("virt-launcher"), json!(["PATH=/bin"]))?,
        program(&directory.join("coredns"), DNS, &built("coredns")?)?,
        of_driver(CURRENT)?,
    ];
    for reference in of_others()? {
        let (repository, _) = reference.rsplit_once(':').context("an image without a tag")?;
        let name = repository.rsplit('/').next().unwrap_or_default();
        archives.push(program(&directory.join(name), &reference, &built(name)?)?);
    }
    Ok(archives)
}

/// The archive that `tests/kubernetes/build-image` has written for this tag.
pub(crate) fn of_driver(tag: &str) -> Result<PathBuf> {
    built(&format!("images/{tag}.tar"))
}

/// The archives for a node that runs no controller, after [`create`].
pub(crate) fn for_virtual_nodes(directory: &Path) -> Result<Vec<PathBuf>> {
    let others = ["busybox", "csi-node-driver-registrar", "livenessprobe"];
    let others = others.map(|name| directory.join(format!("{name}.tar")));
    Ok(others.into_iter().chain([of_driver(CURRENT)?]).collect())
}

/// The image [`LAUNCHER`] with QEMU and `vm-agent`.
pub(crate) fn launcher_with_qemu(directory: &Path) -> Result<PathBuf> {
    let with_qemu = directory.join("qemu");
    let root = with_qemu.join("root");
    copy_qemu_with(&Artifacts::find()?, &tools::vm_agent()?, &root.join(EXTRAS.trim_start_matches('/')))?;
    // For the loader.
    symlink(EXTRAS, root.join("lib64"))?;
    let environment = json!([format!("PATH=/bin:{EXTRAS}"), format!("LD_LIBRARY_PATH={EXTRAS}")]);
    launcher(&with_qemu, environment)
}

/// The image [`FIO`], with this machine's fio.
pub(crate) fn fio(directory: &Path) -> Result<PathBuf> {
    install_busybox(directory)?;
    let copy = "cp --parents /usr/bin/fio $(LD_LIBRARY_PATH=/lib/x86_64-linux-gnu ldd /usr/bin/fio | grep -o '/[^ ]*') root";
    run(Command::new("sh").args(["-ec", copy]).current_dir(directory))?;
    archive(directory, FIO, &json!({"Env": ["PATH=/bin:/usr/bin"]}))
}

/// An image with one static program.
pub(crate) fn program(directory: &Path, reference: &str, program: &Path) -> Result<PathBuf> {
    let name = program.file_name().context("a program without a name")?;
    let root = directory.join("root");
    fs::create_dir_all(&root)?;
    fs::copy(program, root.join(name))?;
    // conda-forge's kubectl needs the loader, but no library.
    fs::create_dir_all(root.join(LOADER).with_file_name(""))?;
    fs::copy(Path::new("/").join(LOADER), root.join(LOADER))?;
    archive(directory, reference, &json!({"Entrypoint": [Path::new("/").join(name)], "Env": ["PATH=/"]}))
}

/// The images of the chart's sidecars and of its Job for StorageProfiles.
fn of_others() -> Result<Vec<String>> {
    let values: Value =
        serde_saphyr::from_str(&fs::read_to_string(tree().join("deploy/chart/values.yaml"))?)?;
    let sidecars = values["sidecars"].as_object().context("the chart has no sidecars")?;
    let image = |one: &Value| {
        Some(format!("{}:{}", one["image"]["repository"].as_str()?, one["image"]["tag"].as_str()?))
    };
    Ok(sidecars.values().chain([&values["storageProfiles"]]).filter_map(image).collect())
}

fn busybox(directory: &Path) -> Result<PathBuf> {
    install_busybox(directory)?;
    archive(directory, BUSYBOX, &json!({"Cmd": ["/bin/sleep", "infinity"], "Env": ["PATH=/bin"]}))
}

fn launcher(directory: &Path, environment: Value) -> Result<PathBuf> {
    install_busybox(directory)?;
    let programs = directory.join("root/usr/bin");
    fs::create_dir_all(&programs)?;
    for name in LAUNCHER_PROGRAMS {
        let path = programs.join(name);
        fs::write(&path, WAIT)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    archive(directory, LAUNCHER, &json!({"Env": environment}))
}

pub(crate) fn install_busybox(directory: &Path) -> Result<()> {
    let root = directory.join("root");
    fs::create_dir_all(root.join("bin"))?;
    fs::create_dir_all(root.join("tmp"))?;
    // In its own process. A child of another thread would inherit the open file, which then cannot be executed.
    run(Command::new("cp").arg("/bin/busybox").arg(root.join("bin")))?;
    // The links are relative to the image's root.
    run(Command::new("chroot").arg(&root).args(["/bin/busybox", "--install", "-s", "/bin"])).map(drop)
}

/// Packs `directory/root` as an image with one layer.
fn archive(directory: &Path, reference: &str, config: &Value) -> Result<PathBuf> {
    archive_all(directory, None, &[(reference.to_owned(), config.clone())])
}

/// Packs images that differ only in their names and settings, in the format of `docker save`. Their files are `directory/root`,
/// above the tar archive `base`.
pub(crate) fn archive_all(
    directory: &Path,
    base: Option<&Path>,
    images: &[(String, Value)],
) -> Result<PathBuf> {
    let tar = || {
        let mut command = Command::new("tar");
        command.current_dir(directory).args(["--create", "--numeric-owner", "--owner=0", "--group=0"]);
        command
    };
    run(tar().args(["--xattrs", "--file=layer.tar", "--directory=root", "."]))?;
    fs::remove_dir_all(directory.join("root"))?;
    let mut layers = vec!["layer.tar"];
    if let Some(base) = base {
        symlink(base, directory.join("base.tar"))?;
        layers.insert(0, "base.tar");
    }
    let sums = run(Command::new("sha256sum").args(&layers).current_dir(directory))?;
    let digests = Vec::from_iter(sums.split_whitespace().step_by(2).map(|sum| format!("sha256:{sum}")));
    let mut manifest = Vec::new();
    for (number, (reference, config)) in images.iter().enumerate() {
        let config = json!({"architecture": ARCHITECTURE, "os": "linux", "config": config,
                            "rootfs": {"type": "layers", "diff_ids": digests}});
        let file = format!("{number}.json");
        fs::write(directory.join(&file), config.to_string())?;
        manifest.push(json!({"Config": file, "RepoTags": [reference], "Layers": layers}));
    }
    fs::write(directory.join("manifest.json"), json!(manifest).to_string())?;
    let archive = directory.with_extension("tar");
    run(tar().args(["--dereference", "--file"]).arg(&archive).arg("."))?;
    fs::remove_dir_all(directory)?;
    Ok(archive)
}

/// Copies programs that `tests/kubernetes/prepare` has built to `directory/root/usr/bin`.
pub(crate) fn add_programs(directory: &Path, names: &[&str]) -> Result<PathBuf> {
    let programs = directory.join("root/usr/bin");
    fs::create_dir_all(&programs)?;
    for name in names {
        fs::copy(built(name)?, programs.join(name))?;
    }
    Ok(programs)
}

/// The minimal Debian system that `tests/kubernetes/build-image` has installed.
pub(crate) fn debian() -> Result<PathBuf> {
    let dockerfile = fs::read_to_string(tree().join("deploy/Dockerfile"))?;
    let release =
        dockerfile.lines().find_map(|line| line.strip_prefix("ARG DEBIAN=")).context("no release")?;
    Ok(tree().join(format!("target/kubernetes/debian-{release}-{ARCHITECTURE}")))
}
