//! Each build has a version of its own, which the image's tag, the chart, the package and the programs share. Docker and the
//! clock are simulated.

use std::fs;
use std::path::Path;
use std::process::Output;

use tests::tools;

use crate::build::{REGISTRY, RELEASE, Work};
use crate::chart::{KUBERNETES, expect_refusal, objects_of, stderr};
use crate::objects::text;
use crate::root;

/// Each reading is a second later.
const DATE: &str = "#!/bin/sh -e\necho >>\"$WORK/clock\"\necho 2026010100000$(wc -l <\"$WORK/clock\")\n";
const GIT: &str = "git -C tree -c user.name=Test -c user.email=test@example.org";

fn printed(output: &Output) -> String {
    assert!(output.status.success(), "{}", stderr(output));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn shell(work: &Work, script: &str) -> String {
    printed(&work.run(Path::new("bash"), &["-ec", script]))
}

/// With a copy of what `deploy/build` reads in `tree`, without git.
pub(crate) fn with_tree() -> Work {
    let work = Work::new();
    work.define_command("date", DATE);
    let copy = "cp -r --parents Cargo.toml LICENSE .gitignore deploy docs/linux-server.md docs/pair.md";
    shell(
        &work,
        &format!("mkdir tree target; ln -s ../target tree; cd '{}'; {copy} \"$WORK/tree\"", root().display()),
    );
    work
}

fn commit(work: &Work) -> String {
    shell(work, &format!("{GIT} init -q; {GIT} add .; {GIT} commit -qm test; {GIT} rev-parse --short=7 HEAD"))
}

/// Returns what the script prints.
fn build(work: &Work) -> String {
    shell(work, &format!("tree/deploy/build --output target/install {REGISTRY}"))
}

/// The files in `target/install` have this version.
fn expect_version(work: &Work, version: &str) {
    let values = root().join("tests/deploy/values/minimal.yaml");
    let template = format!(
        "helm template rds-csi target/install/rds-csi.tgz --kube-version {KUBERNETES} -f '{}' --set image.repository=r",
        values.display()
    );
    let objects = objects_of(&work.run(Path::new("bash"), &["-ec", &template]));
    for (kind, name) in [("StatefulSet", "rds-csi-controller"), ("DaemonSet", "rds-csi-node")] {
        let set = objects.find(kind, name).expect(name);
        assert_eq!(text(set, "spec/template/spec/containers/0/image"), format!("r:{version}"));
    }
    let chart = shell(work, "helm show chart target/install/rds-csi.tgz");
    assert!(chart.lines().any(|line| line == format!("version: {version}")), "{chart}");
    assert_eq!(shell(work, "dpkg-deb --field target/install/*.deb Version"), version.replace('-', "~"));
    let program = work.run(&root().join("deploy/version"), &["target/install/rds-csi"]);
    assert_eq!(printed(&program), version);
}

#[test]
fn only_an_unchanged_checkout_of_the_tag_has_the_version_of_the_release() {
    let work = with_tree();
    let version = || shell(&work, "tree/deploy/version");
    assert_eq!(version(), format!("{RELEASE}-dev.20260101000001"));
    let commit = commit(&work);
    assert_eq!(version(), format!("{RELEASE}-dev.20260101000002.g{commit}"));
    shell(&work, &format!("{GIT} tag v0.1.0"));
    assert_eq!(version(), format!("{RELEASE}-dev.20260101000003.g{commit}"));
    shell(&work, &format!("{GIT} tag v{RELEASE}"));
    assert_eq!(version(), RELEASE);
    shell(&work, "touch tree/new.rs");
    assert_eq!(version(), format!("{RELEASE}-dev.20260101000005.g{commit}.dirty"));
    shell(&work, "rm tree/new.rs; echo >>tree/LICENSE");
    assert_eq!(version(), format!("{RELEASE}-dev.20260101000006.g{commit}.dirty"));
}

#[test]
fn a_second_build_of_the_same_tree_has_another_tag_and_chart() {
    let work = with_tree();
    let versions = [1, 2].map(|second| format!("{RELEASE}-dev.2026010100000{second}"));
    for version in &versions {
        build(&work);
        expect_version(&work, version);
    }
    assert_eq!(work.read("pushed"), versions.map(|one| format!("{REGISTRY}/rds-csi:{one}\n")).concat());

    // Plain manifests have to name the image that was pushed, too.
    let values = root().join("tests/deploy/values/minimal.yaml");
    shell(&work, &format!("HELM=helm tree/deploy/render rendered '{}'", values.display()));
    assert!(work.read("rendered/rds-csi.yaml").contains(&format!(":{RELEASE}-dev.20260101000002\n")));
}

#[test]
fn a_second_build_of_a_release_does_not_overwrite_its_tag() {
    let work = with_tree();
    commit(&work);
    shell(&work, &format!("{GIT} tag v{RELEASE}"));
    let (first, second) = (build(&work), build(&work));
    assert!(first.contains("Pushed: ") && second.contains("exists, and is kept"), "{first}\n{second}");
    assert_eq!(work.read("calls").matches("helm push").count(), 1, "the release's chart was replaced");
    for error in ["503 Service Unavailable", "no route to host", "executable file not found in $PATH"] {
        fs::write(work.path("outage"), error).expect("a file");
        expect_refusal(&work.run(&work.path("tree/deploy/build"), &[REGISTRY]), "cannot tell whether");
    }
    assert_eq!(work.read("pushed"), format!("{REGISTRY}/rds-csi:{RELEASE}\n"));
    expect_version(&work, RELEASE);
}

#[test]
fn compiled_programs_give_their_version_to_the_chart_and_the_package() {
    let (work, version) = (Work::new(), format!("{RELEASE}-dev.src0123"));
    let build = || work.build(&["--programs", "bin", REGISTRY]);
    for name in ["rds-csi", "kubectl-rds"] {
        fs::copy("/bin/true", work.path("bin").join(name)).expect("a program");
    }
    expect_refusal(&build(), "is not a program rds-csi of 0.4.0 or later");
    work.add_program("rds-csi", "0.0.1");
    expect_refusal(&build(), "has version 0.0.1, and this tree");
    work.add_program("rds-csi", &version);
    work.add_program("rds-csi-static", RELEASE);
    expect_refusal(&build(), "compile all programs from the same sources");
    assert!(work.built().is_empty(), "{:?}", work.built());
    work.add_program("rds-csi-static", &version);
    assert!(printed(&build()).contains(&format!("expects it as {REGISTRY}/rds-csi:{version}.")));
    expect_version(&work, &version);
}

#[test]
fn the_real_program_has_the_mark_of_what_it_prints_and_does_not_pass_for_the_release() {
    let (work, program) = (Work::new(), tools::rds_csi().expect("the program"));
    let version = printed(&work.run(&root().join("deploy/version"), &[&program.to_string_lossy()]));
    assert_eq!(printed(&work.run(&program, &["--version"])), format!("rds-csi {version}"));
    assert!(version.starts_with(&format!("{RELEASE}-dev.src")), "{version}");
}

/// The build script is compiled alone, and runs in a small tree.
#[test]
fn a_build_by_cargo_is_named_after_its_sources_unless_it_is_given_a_name() {
    let work = Work::new();
    let script = root().join("src/rds-csi/build.rs");
    shell(&work, &format!("rustc --edition 2024 -o bin/script '{}'", script.display()));
    shell(
        &work,
        "mkdir -p proto storage/src deploy/server src/a/src; touch Cargo.{toml,lock} src/a/Cargo.toml",
    );
    let run = |given: &str| {
        let line = format!("cd src/a; CARGO_PKG_VERSION=1.2.3 RDS_CSI_VERSION={given} script");
        work.run(Path::new("bash"), &["-ec", &line])
    };
    let version = |given| printed(&run(given)).rsplit('=').next().unwrap_or_default().to_owned();
    let mut versions = vec![version("")];
    assert_eq!(version(""), versions[0]);
    for file in ["src/a/src/lib.rs", "src/a/src/lib.rs", "Cargo.lock", "proto/node.proto"] {
        shell(&work, &format!("echo >>{file}"));
        let next = version("");
        assert!(next.starts_with("1.2.3-dev.src") && !versions.contains(&next), "{file}: {next}");
        versions.push(next);
    }
    for given in ["1.2.3", "1.2.3-dev.20260101000001.g3d33e8b.dirty"] {
        assert_eq!(version(given), given);
    }
    for given in ["1.2.4", "1.2.3-dev.", "1.2.3-dev.a+b"] {
        expect_refusal(&run(given), "is not valid; use 1.2.3");
    }
}
