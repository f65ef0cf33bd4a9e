//! `tests/long --by-case pair` in a tree of its own. Cargo and the cases are stand-ins.

use std::process::Command;

use tempfile::TempDir;

use crate::root;

/// A case logs its name, and then runs the commands in `DO`. Only the suite `pair` stays.
const STAND_INS: &str = r#"git init --quiet; mkdir tests docs; touch README.md docs/pair.md; echo /ran >.gitignore
cp "$0"/tests/{areas,by-case.sh,long,verdict.sh} tests
install /bin/true tests/install-common-packages
sed -i '$i . ./stand-ins' tests/long
cat >stand-ins <<'END'
suites=(pair:80) searches=()
cargo() { printf '%s: test\n' linux_alone ${CASES-linux_pair_a_b linux_pair_a linux_pair_c}; }
run_cases() { local name=${1#^linux_pair_}; name=${name%$}; echo "$name" >>ran; eval "${DO-}"; }
END"#;
const RUN: &str = "tests/long --by-case pair";
const EXPLAIN: &str = "sed -Ei 's/^failed [^ ]+ [^ ]+$/& the disk was full/' tests/results/pair";

struct Tree(TempDir);

impl Tree {
    fn new() -> Self {
        let tree = Self(TempDir::new().expect("a directory"));
        tree.shell(STAND_INS);
        tree
    }

    fn shell(&self, script: &str) -> String {
        let output = Command::new("bash")
            .args(["-ec", script])
            .arg(root())
            .current_dir(self.0.path())
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .env("HOME", self.0.path())
            .output()
            .expect("bash starts");
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// The cases that a run with these variables begins.
    fn run(&self, variables: &str) -> String {
        self.shell(&format!(": >ran; {variables} {RUN} >/dev/null || true; paste -sd ' ' ran"))
    }

    fn has_passed(&self) -> bool {
        self.shell("tests/long --verdict >/dev/null && echo passed || true") == "passed"
    }
}

#[test]
fn a_run_goes_on_after_a_failure_or_a_kill_and_passes_with_the_last_case() {
    let tree = Tree::new();
    assert_eq!(tree.run("DO='[ $name != a ]; true'"), "a_b a");
    assert_eq!(tree.run("DO='[ $name != c ] || kill $$ $BASHPID'"), "a c");
    tree.shell(EXPLAIN);
    assert!(!tree.has_passed());
    tree.shell(r"sed -i 's/$/\r/' tests/results/*");
    assert_eq!(tree.run(""), "c");
    assert!(tree.has_passed());
    assert_eq!(tree.run(""), "a_b a c", "a new pass needs all cases");
}

#[test]
fn the_failure_of_a_case_needs_a_cause() {
    let tree = Tree::new();
    tree.run("DO='[ $name != a ]'");
    assert_eq!(tree.run(""), "a c");
    assert!(!tree.has_passed());
    tree.shell(EXPLAIN);
    assert!(tree.has_passed());
}

#[test]
fn each_case_runs_again_after_the_whole_suite_has_failed() {
    let tree = Tree::new();
    tree.run("DO='[ $name != c ]'");
    tree.shell("DO=false tests/long pair || true");
    assert_eq!(tree.run(""), "a_b a c");
}

#[test]
fn a_case_that_has_passed_on_other_files_runs_again() {
    let tree = Tree::new();
    tree.run("DO='[ $name != c ]'");
    tree.shell("touch Cargo.lock");
    assert_eq!(tree.run("DO='[ $name != a ] || echo >>Cargo.lock'"), "a_b a");
    tree.shell(": >Cargo.lock");
    assert_eq!(tree.run(""), "a c");
}

#[test]
fn a_run_with_another_kernel_or_without_cases_is_no_pass() {
    let tree = Tree::new();
    assert!(tree.shell(&format!("SERVER_KERNEL=newest {RUN} 2>&1 || true")).contains("unset SERVER_KERNEL"));
    tree.shell("[ ! -e ran ]; [ ! -e tests/results ]");
    assert_eq!(tree.run("CASES="), "");
    tree.shell(EXPLAIN);
    assert!(!tree.has_passed());
}
