//! The records of `tests/long`, and the verdict and the gate that `deploy/release` needs. The parts are stand-ins.

use std::fs;
use std::path::Path;

use crate::build::{REGISTRY, RELEASE, Work};
use crate::chart::{expect_refusal, stderr};
use crate::root;
use crate::versions::with_tree;

/// Each part runs the commands in `DO`. Only the suites `doc` and `pair` stay.
const STAND_INS: &str = r#"rm ../bin/date
mkdir -p tests; git init --quiet; echo /target >>.gitignore
cp "$0"/{CHANGELOG,README}.md .
cp "$0"/tests/{areas,long,verdict.sh} tests
sed -i '$i suites=(doc:2 pair:80) searches=(fuzz); for part in doc pair fuzz gate; do eval "$part() { eval \\"\\${DO-}\\"; }"; done' tests/long
tests/long"#;
/// Writes a cause for each failure.
const EXPLAIN: &str = "sed -Ei 's/^failed [^ ]+ [^ ]+$/& the disk was full/' tests/results/*";

fn shell(work: &Work, script: &str) -> String {
    let script = format!("cd tree; unset ROUNDS ${{!PROPTEST_@}}; {script}");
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

fn read(file: &str) -> String {
    fs::read_to_string(root().join(file)).expect(file)
}

/// The words of an array of `tests/long`.
fn array(name: &str) -> Vec<String> {
    let script = read("tests/long");
    let words = script.lines().find_map(|line| line.strip_prefix(&format!("{name}=("))).expect(name);
    words.trim_end_matches(')').split(' ').map(str::to_owned).collect()
}

/// Each with its minutes.
fn suites() -> Vec<(String, u32)> {
    let parse = |word: &String| {
        let (name, minutes) = word.split_once(':').expect("a name with minutes");
        (name.to_owned(), minutes.parse().expect("minutes"))
    };
    array("suites").iter().map(parse).collect()
}

/// The real suites for which this file counts.
fn suites_of(work: &Work, file: &str) -> Vec<(String, u32)> {
    let names = Vec::from_iter(suites().into_iter().map(|(name, _)| name)).join(" ");
    let script = format!(
        r#"cd "$0"; . tests/verdict.sh; none=$(inputs_of doc </dev/null)
        for part in {names}; do [ "$(printf '\t{file}\n' | inputs_of $part)" = "$none" ] || echo $part; done"#
    );
    let due = shell(work, &script);
    suites().into_iter().filter(|(name, _)| due.lines().any(|line| line == name)).collect()
}

#[test]
fn a_pass_holds_until_the_code_or_the_tests_of_its_area_change() {
    let work = with_passed_parts();
    for (change, due) in [
        ("echo a | tee -a CHANGELOG.md deploy/README.md docs/pair.md", ""),
        ("install -D LICENSE src/kubectl-rds/src/main.rs", "doc"),
        ("install -D LICENSE tests/vm/cases/pair/mod.rs", "doc pair"),
        ("install -D LICENSE tests/vm/cases/grow.rs", "pair"),
        ("rm -r tests/vm", "doc pair"),
        ("chmod -x src/kubectl-rds/src/main.rs", "doc"),
        ("install -D LICENSE 'a new folder/ä.rs'", "doc pair"),
    ] {
        let table = shell(&work, &format!("{change}; tests/long --verdict || tests/long doc pair >&2"));
        let found = Vec::from_iter(table.lines().filter_map(|line| line.strip_suffix("DUE")).map(str::trim));
        assert_eq!(found.join(" "), due, "{change}");
    }
    assert_eq!(shell(&work, "cat tests/results/* | wc -l"), "2\n", "old passes stay in the tree");
    let commands = r". tests/verdict.sh; list_files | inputs_of setup";
    let before = shell(&work, commands);
    assert_eq!(shell(&work, &format!("echo text >>docs/pair.md; {commands}")), before);
    assert_eq!(shell(&work, &format!(r"printf '```text\nok\n```\n' >>docs/pair.md; {commands}")), before);
    assert_ne!(shell(&work, &format!("sed -i s/switch-over$/x/ docs/pair.md; {commands}")), before);
}

#[test]
fn a_failure_needs_a_cause_and_a_second_run_does_not_clear_it() {
    let work = with_passed_parts();
    for (step, shown, passes) in [
        ("DO='false; true' tests/long pair", "FAILED", false),
        ("tests/long pair", "FAILED", false),
        ("touch Cargo.lock; tests/long doc pair", "FAILED", false),
        (EXPLAIN, "the disk was full", true),
        ("DO='kill $$' tests/long pair", "unfinished", false),
        (EXPLAIN, "DUE", false),
        ("ROUNDS=1 tests/long pair", "DUE", false),
        ("DO='echo >>Cargo.lock' tests/long pair; : >Cargo.lock", "DUE", false),
        ("tests/long pair", "the disk was full", true),
        ("ROUNDS=1 tests/long pair", "passed", true),
        ("DO='DO=false tests/long pair || true' tests/long pair", "FAILED", false),
        (EXPLAIN, "passed", true),
        ("DO=false tests/long fuzz", "FAILED", false),
        ("tests/long fuzz", "FAILED", false),
        (EXPLAIN, "fuzz", true),
        (r"sed -i 's/$/\r/' tests/results/*", "passed", true),
        ("truncate --size 30 tests/results/fuzz", "DAMAGED", false),
        ("tests/long fuzz", "DAMAGED", false),
    ] {
        let script = format!("({step}) >/dev/null || true; tests/long --verdict || echo refused");
        let table = shell(&work, &script);
        assert!(table.contains(shown) && table.contains("refused") != passes, "{step}: {table}");
    }
}

#[test]
fn the_ledger_counts_for_all_suites_and_a_fix_in_the_plugin_or_the_pair_is_cheap() {
    const GATE_MINUTES: u32 = 60;
    let work = with_tree();
    for file in ["src/state-machine/src/lib.rs", "proto/node.proto", "Cargo.lock", "src/new/src/lib.rs"] {
        assert_eq!(suites_of(&work, file), suites(), "{file}");
    }
    for (file, suite, hours) in [
        ("src/kubectl-rds/src/main.rs", "kubernetes", 2),
        ("src/kubectl-rds/src/undelete/mod.rs", "whole", 2),
        ("src/storage-server/src/pair/verify/mod.rs", "pair", 3),
        ("src/controller/src/pair/mod.rs", "pair", 3),
    ] {
        let due = suites_of(&work, file);
        let minutes: u32 = due.iter().map(|(_, minutes)| minutes).sum();
        assert!(due.iter().any(|(name, _)| name == suite), "{file}: {due:?}");
        assert!(GATE_MINUTES + minutes <= hours * 60, "{file}: {due:?}");
    }
}

/// A misspelt suite would never become due.
#[test]
fn the_areas_name_only_suites_and_paths_that_exist() {
    let suites = suites();
    for line in read("tests/areas").lines().filter(|line| !line.is_empty() && !line.starts_with(['#', '['])) {
        let (key, words) = line.split_once(' ').expect(line);
        for word in words.split(' ') {
            let (directory, start) = word.rsplit_once('/').unwrap_or(("", word));
            let mut entries = fs::read_dir(root().join(directory)).into_iter().flatten().flatten();
            let exists = match (key, word) {
                ("suites", _) => suites.iter().any(|(name, _)| name == word),
                ("paths", "commands-of-pages" | "tests/results/") => true,
                ("paths", _) => entries.any(|entry| entry.file_name().to_string_lossy().starts_with(start)),
                _ => false,
            };
            assert!(exists, "tests/areas: {key} {word}");
            // A new file beside a named one would be in another area.
            assert!(!word.starts_with("src/") || word.ends_with('/'), "tests/areas: {word} is not a folder");
        }
    }
}

#[test]
fn a_release_is_refused_while_a_suite_is_due() {
    let work = with_passed_parts();
    shell(&work, "rm tests/results/pair");
    expect_refusal(&work.run(&work.path("tree/deploy/release"), &[]), "run: tests/long pair\n");
    assert!(work.read("calls").is_empty() && !work.path("target/release-files").exists());
}

#[test]
fn only_files_that_have_passed_the_gate_are_published() {
    let work = with_passed_parts();
    let commit = format!(
        "git add --all; git -c user.name=Test -c user.email=test@example.org commit --quiet --message test
        git tag --force v{RELEASE}"
    );
    // These need registries and the workspace.
    let stand_ins = "echo true | tee deploy/pin-images >deploy/sbom; tests/long doc pair";
    let release = format!("deploy/release --only amd64 --push {REGISTRY} 2>&1");
    let failed = shell(&work, &format!("{stand_ins}; {commit}; DO=false {release} || true"));
    assert!(failed.contains("the gate has failed"), "{failed}");
    let repeated = shell(&work, &format!("{commit}; {release} || true"));
    assert!(repeated.contains("tests/results/gate"), "{repeated}");
    assert_eq!(work.read("pushed") + &work.read("target/release-files/VERDICT"), "");

    let sees_files = "DO='ls target/release-files/*.deb'";
    shell(&work, &format!("{EXPLAIN}; {commit}; {sees_files} {release}"));
    assert_eq!(work.read("pushed"), format!("{REGISTRY}/rds-csi:{RELEASE}\n"));
    let verdict = shell(&work, "cd target/release-files; sha256sum --check SHA256SUMS; cat VERDICT");
    assert!(verdict.contains("VERDICT: OK") && verdict.contains("gate        passed"), "{verdict}");
}

#[test]
fn the_nightly_workflow_runs_each_suite_and_search() {
    let parts = Vec::from_iter(suites().into_iter().map(|(name, _)| name).chain(array("searches")));
    let matrix = format!("part: [{}]", parts.join(", "));
    assert!(read(".github/workflows/nightly.yaml").contains(&matrix), "it lacks {matrix}");
}
