//! Tests `deploy/build` with a fake `docker` that records its arguments, and with small programs in place of
//! the compiled ones. Also tests the commands of docs/install.md that use its files. `tests/engines` has the real engines.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use tempfile::TempDir;
use tests::tools;

use crate::appliance::{HOST_KEY, PRIVATE_KEY};
use crate::chart::{KUBERNETES, expect_refusal, objects_of, stderr};
use crate::objects::text;
use crate::pages::Page;
use crate::root;

pub(crate) const REGISTRY: &str = "registry.example:5000/team";
pub(crate) const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// Its registry is the file `pushed`, and its programs have the mark of a version.
const DOCKER: &str = r#"#!/bin/sh -e
echo "$*" >>"$WORK/calls"
for word; do
    case $word in
    type=local,dest=*) to=${word#*dest=} && mkdir -p "$to" ;;
    VERSION=*) mark="<rds-csi version ${word#*=}>" ;;
    */rds-csi:*) image=$word ;;
    esac
done
case "$*" in
*"imagetools inspect"*)
    if grep -s . "$WORK/outage" >&2; then exit 1; fi
    grep -qsxF "$image" "$WORK/pushed" || { echo "ERROR: $image: not found" >&2 && exit 1; }
    ;;
*--push*) [ ! -e "$WORK/denied" ] && echo "$image" >>"$WORK/pushed" ;;
*"--target programs"*)
    echo "$mark" | cat /bin/true - >"$to/rds-csi"
    echo "static $mark" >"$to/rds-csi-static"
    echo plugin >"$to/kubectl-rds"
    ;;
esac
"#;
/// What `rds-csi storage-server setup` prints before the keys.
const SERVER_VALUES: &str = "appliance:\n  kind: linux\n  address: \"10.0.0.2\"\n  hostKeys: |\n";

/// A working directory, whose `bin` is first in the `PATH`.
pub(crate) struct Work(TempDir);

impl Work {
    pub(crate) fn new() -> Self {
        let work = Self(tempfile::tempdir().expect("a directory"));
        fs::create_dir(work.path("bin")).expect("a directory");
        work.define_command("docker", DOCKER);
        // There is no registry.
        let helm = tools::helm().expect("helm");
        let push =
            r#"[ "$1" != push ] || { echo "helm $*" >>"$WORK/calls" && [ ! -e "$WORK/no-login" ]; exit; }"#;
        work.define_command("helm", &format!("#!/bin/sh\n{push}\nexec '{}' \"$@\"\n", helm.display()));
        work
    }

    pub(crate) fn define_command(&self, name: &str, script: &str) {
        let file = self.path("bin").join(name);
        fs::write(&file, script).expect("a program");
        fs::set_permissions(file, Permissions::from_mode(0o755)).expect("a program");
    }

    /// Puts a small program with the mark of this version into `bin`.
    pub(crate) fn add_program(&self, name: &str, version: &str) {
        let mut program = fs::read("/bin/true").expect("a program");
        program.extend(format!("<rds-csi version {version}>").bytes());
        fs::write(self.path("bin").join(name), program).expect("a program");
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    pub(crate) fn run(&self, program: &Path, arguments: &[&str]) -> Output {
        let path = format!("{}:{}", self.path("bin").display(), std::env::var("PATH").unwrap_or_default());
        let mut command = Command::new(program);
        command.args(arguments).current_dir(self.0.path()).env("PATH", path).env("WORK", self.0.path());
        command.env("ENGINE", "docker").output().expect("a program")
    }

    pub(crate) fn build(&self, arguments: &[&str]) -> Output {
        self.run(&root().join("deploy/build"), &[&["--output", "target/install"], arguments].concat())
    }

    pub(crate) fn built(&self) -> Vec<String> {
        let entries = fs::read_dir(self.path("target/install")).into_iter().flatten();
        let mut names: Vec<_> =
            entries.map(|entry| entry.expect("a file").file_name().display().to_string()).collect();
        names.sort();
        names
    }
}

#[test]
fn one_command_pushes_the_image_and_writes_all_files() {
    let work = Work::new();
    let output = work.build(&["--nodes=amd64,arm64", &format!("{REGISTRY}/")]);
    assert!(output.status.success(), "{}", stderr(&output));
    let calls = work.read("calls");
    let image = work.read("pushed").trim().to_owned();
    let version = image.strip_prefix(&format!("{REGISTRY}/rds-csi:")).expect("the image's name");
    assert!(calls.contains(&format!("--platform linux/amd64,linux/arm64 --tag {image} --push")), "{calls}");
    assert!(calls.contains(&format!("rds-csi.tgz oci://{REGISTRY}/charts\n")), "{calls}");
    let dockerfile = fs::read_to_string(root().join("deploy/Dockerfile")).expect("the Dockerfile");
    for stage in calls.split("--target ").skip(1).filter_map(|rest| rest.split(' ').next()) {
        assert!(dockerfile.contains(&format!(" AS {stage}\n")), "there is no stage {stage}");
    }
    let mut built = work.built();
    let package = built.remove(3);
    assert!(package.starts_with("rds-csi-server_") && package.ends_with(".deb"), "{package}");
    assert_eq!(built, ["kubectl-rds", "kubectl_complete-rds", "rds-csi", "rds-csi.tgz"]);
    assert_eq!(work.read("target/install/rds-csi"), format!("static <rds-csi version {version}>\n"));
    let link = fs::read_link(work.path("target/install/kubectl_complete-rds")).expect("a link");
    assert_eq!(link, Path::new("kubectl-rds"));
}

#[test]
fn a_chart_that_cannot_be_pushed_is_named_and_kept() {
    let work = Work::new();
    fs::write(work.path("no-login"), "").expect("a file");
    let output = work.build(&[REGISTRY]);
    assert!(
        output.status.success() && work.path("target/install/rds-csi.tgz").exists(),
        "{}",
        stderr(&output)
    );
    assert!(String::from_utf8_lossy(&output.stdout).contains("NOT PUSHED: the chart"));
}

#[test]
fn the_manifest_for_krew_names_each_archive_with_its_checksum() {
    let (work, archive) = (Work::new(), "kubectl-rds_1.2.3_linux_arm64.tar.gz");
    fs::write(work.path(archive), "abc").expect("a file");
    let output =
        work.run(&root().join("deploy/krew-manifest"), &["1.2.3", "https://example.com/v/", archive]);
    let manifest = String::from_utf8_lossy(&output.stdout);
    for part in [
        "version: v1.2.3",
        "{os: linux, arch: arm64}",
        &format!("uri: https://example.com/v/{archive}\n"),
        "sha256: \"ba7816bf",
    ] {
        assert!(manifest.contains(part), "{manifest}");
    }
}

#[test]
fn the_five_commands_install_the_archive_of_compiled_programs() {
    let work = Work::new();
    let version = format!("{RELEASE}-dev.src0123");
    for program in ["rds-csi", "kubectl-rds"] {
        work.add_program(program, &version);
    }
    // A second run replaces the files of the first.
    for registry in ["other.example", REGISTRY] {
        let output = work.build(&["--programs", "bin", registry]);
        assert!(output.status.success(), "{}", stderr(&output));
    }
    assert_eq!(work.read("calls"), "");

    let commands = Page::read("docs/install.md").script;
    assert_eq!(commands.len(), 5, "{commands:#?}");
    for file in commands.iter().flat_map(|command| command.split(' ')) {
        assert!(!file.starts_with("target/") || work.path(file).is_file(), "{file} was not built");
        assert!(!file.starts_with("examples/") || root().join(file).is_dir(), "there is no {file}");
    }
    fs::write(work.path("rds-csi"), PRIVATE_KEY).expect("a file");
    fs::write(work.path("server.yaml"), format!("{SERVER_VALUES}    {HOST_KEY}\n")).expect("a file");
    let template = commands[3].replace("helm install", &format!("helm template --kube-version {KUBERNETES}"));
    let objects = objects_of(&work.run(Path::new("bash"), &["-c", &template]));
    let controllers = objects.find("StatefulSet", "rds-csi-controller").expect("controllers");
    assert_eq!(
        text(controllers, "spec/template/spec/containers/0/image"),
        format!("{REGISTRY}/rds-csi:{version}")
    );
    assert_eq!((objects.of_kind("PersistentVolume").count(), objects.of_kind("Secret").count()), (3, 1));
}

#[test]
fn a_mistake_or_a_failed_push_writes_nothing() {
    let work = Work::new();
    for (arguments, message) in [
        (&[][..], "build [OPTION]... REGISTRY"),
        (&["https://registry.example"], "without https://"),
        (&["registry.example/team:1"], "without a tag"),
        (&["one.example", "other.example"], "only one registry"),
        (&["--nodes", "riscv64", REGISTRY], "--nodes: riscv64 is not supported"),
        (&["--server", "x86_64", REGISTRY], "use amd64 or arm64"),
        (&["--programs", "bin", REGISTRY], "has no rds-csi"),
        (&["--optimize", "--programs", "bin", REGISTRY], "compiles nothing"),
        (&[REGISTRY, "--server"], "--server needs a value"),
        (&["--push", REGISTRY], "--push is not an option"),
    ] {
        expect_refusal(&work.build(arguments), message);
    }
    assert_eq!(work.read("calls"), "");
    fs::write(work.path("denied"), "").expect("a file");
    assert!(!work.build(&[REGISTRY]).status.success());
    assert!(work.read("calls").contains("--push") && work.built().is_empty(), "{:?}", work.built());
}

#[test]
fn the_slow_profile_needs_its_option() {
    for (arguments, profile) in
        [(&[REGISTRY][..], "PROFILE=release "), (&["--optimize", REGISTRY], "PROFILE=image ")]
    {
        let work = Work::new();
        let output = work.build(arguments);
        assert!(output.status.success() && stderr(&output).contains("minutes"), "{}", stderr(&output));
        assert_eq!(work.read("calls").matches(profile).count(), 2, "the image and the programs");
    }
}

#[test]
fn an_unfit_engine_is_refused() {
    let work = Work::new();
    for (script, message) in
        [("false", "docker does not respond"), ("[ $1 = info ]", "--nodes: two architectures need")]
    {
        work.define_command("docker", &format!("#!/bin/sh\n{script}\n"));
        expect_refusal(&work.build(&["--nodes", "amd64,arm64", REGISTRY]), message);
    }
    assert!(work.built().is_empty());
}

/// BuildKit builds the architectures at the same time, and Cargo's lock is outside of the caches.
#[test]
fn each_architecture_has_its_own_caches() {
    let dockerfile = fs::read_to_string(root().join("deploy/Dockerfile")).expect("the Dockerfile");
    let caches: Vec<_> = dockerfile.lines().filter(|line| line.contains("type=cache")).collect();
    assert!(!caches.is_empty() && caches.iter().all(|line| line.contains("-${TARGETARCH}")), "{caches:#?}");
}
