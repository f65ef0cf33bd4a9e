//! The records of `tests/long`, and the verdict that `deploy/release` needs. The parts are stand-ins.

use std::fs;
use std::path::Path;

use crate::build::Work;
use crate::chart::{expect_refusal, stderr};
use crate::root;
use crate::versions::with_tree;

/// Keeps two parts, which run the commands in `DO`.
const STAND_INS: &str = r#"rm ../bin/date
mkdir -p tests .cargo proto storage src/a/{src,tests}
touch Cargo.lock .cargo/config.toml
echo 'fn a() {}' >src/a/src/lib.rs
cp "$0/CHANGELOG.md" .
cp "$0"/tests/{long,verdict.sh} tests
sed -i '$i all=(policy fuzz); policy() { eval "${DO-}"; }; fuzz() { policy; }' tests/long
tests/long"#;

fn shell(work: &Work, script: &str) -> String {
    let script = format!("cd tree; unset FUZZ_SECONDS ACCEPT_PARTIAL; {script}");
    let output = work.run(Path::new("bash"), &["-ec", &script, &root().to_string_lossy()]);
    assert!(output.status.success(), "{script}: {}", stderr(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A tree in which all parts have passed.
pub(crate) fn with_passed_parts() -> Work {
    let work = with_tree();
    shell(&work, STAND_INS);
    work
}

#[test]
fn only_shipped_code_changes_its_id() {
    let work = with_passed_parts();
    for (change, is_shipped) in [
        ("echo a | tee -a CHANGELOG.md deploy/README.md docs/pair.md tests/new.rs", false),
        ("echo a | tee src/a/tests/a.rs src/a/src/{tests.rs,.lib.rs.swp}", false),
        (r"printf '\n#[cfg(test)]\nmod tests {\n    fn b() {}\n}\n' >>src/a/src/lib.rs", false),
        ("echo 'fn c() {}' >>src/a/src/lib.rs", true),
        ("mv src/a/src/{lib,main}.rs", true),
        ("touch deploy/chart/templates/new.yaml", true),
        ("echo >>Cargo.lock", true),
        ("echo src >>.dockerignore", true),
        ("chmod -x deploy/image-root", true),
    ] {
        let before = shell(&work, "deploy/shipped-code");
        shell(&work, change);
        assert_eq!(shell(&work, "deploy/shipped-code") != before, is_shipped, "{change}");
    }
}

#[test]
fn the_last_full_run_on_this_code_decides() {
    let work = with_passed_parts();
    for (step, shown, passes) in [
        ("DO='false; true' tests/long fuzz", "failed", false),
        ("FUZZ_SECONDS=1 tests/long fuzz", "failed", false),
        ("DO='touch Cargo.lock' tests/long fuzz", "failed", false),
        ("tests/long fuzz", "earlier failures: 1", true),
        ("FUZZ_SECONDS=1 DO=false tests/long fuzz", "with FUZZ_SECONDS=1", false),
        ("DO='kill $$' tests/long fuzz", "unfinished", false),
        ("FUZZ_SECONDS= tests/long fuzz", "passed", true),
        ("DO='left_out advisories' tests/long policy", "advisories", false),
        ("export ACCEPT_PARTIAL=policy", "advisories", true),
        ("FUZZ_SECONDS=1 tests/long policy", "passed", true),
        (r"sed -i 's/$/\r/' tests/results/*/*", "passed", true),
        ("truncate --size 8 tests/results/*/policy.*", "damaged", false),
        ("touch proto/new.proto", "not run", false),
    ] {
        let script = format!("{step} >/dev/null || true; tests/long --verdict || echo refused");
        let table = shell(&work, &script);
        assert!(table.contains(shown) && table.contains("refused") != passes, "{step}: {table}");
    }
}

#[test]
fn a_release_is_refused_while_a_part_has_not_passed() {
    let work = with_passed_parts();
    shell(&work, "rm tests/results/*/fuzz.*");
    expect_refusal(&work.run(&work.path("tree/deploy/release"), &[]), "run: tests/long fuzz\n");
    assert!(work.read("calls").is_empty() && !work.path("target/release-files").exists());
}

#[test]
fn the_nightly_workflow_runs_each_part() {
    let read = |file: &str| fs::read_to_string(root().join(file)).expect(file);
    let script = read("tests/long");
    let parts = script.lines().find_map(|line| line.strip_prefix("all=(")).expect("the parts");
    let matrix = format!("part: [{}]", parts.trim_end_matches(')').replace(' ', ", "));
    assert!(read(".github/workflows/nightly.yaml").contains(&matrix), "it lacks {matrix}");
}
