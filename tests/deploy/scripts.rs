//! What the scripts and the manual's commands expect of the machine on which they run.

use std::fs;
use std::path::Path;

use crate::build::Work;
use crate::chart::{expect_refusal, stderr};
use crate::pages::{PAGES, Page};
use crate::root;
use crate::verdict::with_passed_parts;

#[test]
fn a_builder_that_cannot_write_the_image_ends_a_release_before_anything_is_compiled() {
    let work = with_passed_parts();
    work.define_command(
        "docker",
        "#!/bin/sh\necho \"$*\" >>\"$WORK/calls\"\ncase $* in *type=oci*) exit 1 ;; esac\n",
    );
    expect_refusal(&work.run(&work.path("tree/deploy/release"), &[]), "docker buildx create --use");
    assert!(!work.read("calls").contains("deploy/Dockerfile") && !work.path("target/release-files").exists());
}

#[test]
fn no_secret_of_the_manual_gets_into_a_commit_or_a_build() {
    // That of docs/encryption.md comes from standard input.
    let mut secrets = vec!["*.key".to_owned()];
    for command in PAGES.into_iter().flat_map(|page| Page::read(page).script) {
        for flag in ["--secret-file ", "--set-file ", "--from-file="] {
            let values = command.split(flag).skip(1).filter_map(|rest| rest.split(' ').next());
            secrets.extend(values.filter_map(|value| value.rsplit(['=', '/']).next()).map(str::to_owned));
        }
    }
    assert!(secrets.len() >= 4, "{secrets:?}");
    for list in [".gitignore", ".dockerignore"] {
        let ignored = fs::read_to_string(root().join(list)).expect(list);
        for secret in &secrets {
            assert!(
                ignored.lines().any(|line| line.trim_start_matches('/') == secret),
                "{list} lacks {secret}"
            );
        }
    }
}

/// Plain directories stand for the kernel's.
#[test]
fn a_test_node_gets_its_cgroup_in_each_layout() {
    let work = Work::new();
    let script = r#"mkdir -p v1/{cpuset,memory,unified} {host,container}/other
        echo 0-1 >v1/cpuset/cpuset.cpus
        for root in host container; do echo cpu memory >$root/cgroup.controllers; echo 7 >$root/cgroup.procs; done
        touch container/cgroup.type
        for root in v1 host container; do export CGROUPS=$root; "$0" enable; "$0" create node; done
        find * -name node -o -name processes | sort >made"#;
    let program = root().join("tests/kubernetes/cgroups");
    let output = work.run(Path::new("bash"), &["-ec", script, &program.to_string_lossy()]);
    assert!(output.status.success(), "{}", stderr(&output));
    assert_eq!(
        work.read("made"),
        "container/node\ncontainer/processes\nhost/node\nv1/cpuset/node\nv1/memory/node\n"
    );
    assert_eq!(work.read("v1/cpuset/node/cpuset.cpus"), "0-1\n");
    assert_eq!(work.read("container/processes/cgroup.procs"), "7\n");
    assert_eq!(work.read("container/cgroup.subtree_control"), "+cpu +memory\n");
}
