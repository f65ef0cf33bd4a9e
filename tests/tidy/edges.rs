//! The allowed dependencies between packages, and on some external crates.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::{expect_none, output_of, root};

/// The packages of this workspace that a package may depend on.
struct Row {
    package: &'static str,
    /// Dependencies of its library and program; `None` allows all.
    dependencies: Option<&'static [&'static str]>,
    /// Additional dependencies of its tests.
    dev_dependencies: &'static [&'static str],
}

const fn row(package: &'static str, dependencies: &'static [&'static str]) -> Row {
    Row { package, dependencies: Some(dependencies), dev_dependencies: &[] }
}

const fn row_with_tests(
    package: &'static str,
    dependencies: &'static [&'static str],
    dev_dependencies: &'static [&'static str],
) -> Row {
    Row { package, dependencies: Some(dependencies), dev_dependencies }
}

/// ARCHITECTURE.md describes the packages.
const TABLE: &[Row] = &[
    row("planted", &[]),
    row("proto", &[]),
    // The tests of every package may use it.
    row("testkit", &[]),
    row("types", &[]),
    row("state-machine", &["types"]),
    row("storage", &["state-machine", "planted", "tasks"]),
    row("linux", &["types"]),
    row("commands", &["text"]),
    row("tls", &["text"]),
    row("text", &[]),
    row("tasks", &[]),
    row("backoff", &["tasks"]),
    // It runs on operators' machines, against any version of the driver.
    row("kubectl-rds", &["proto", "text", "types"]),
    row("bounded-http", &[]),
    row("replica", &["backoff", "state-machine", "storage", "proto", "tasks", "text", "tls"]),
    row("appliance", &["types", "text", "proto"]),
    // The tests run the common suite for backends against the simulated appliance and the storage server.
    row_with_tests(
        "backend",
        &["appliance", "types", "tasks", "text", "proto"],
        &["routeros-simulator", "storage-server"],
    ),
    // Only its tests use the client.
    row_with_tests("storage-server", &["appliance", "linux", "proto", "types", "tasks"], &["backend"]),
    // It replaces hardware: shared code would hide mistakes in the driver's assumptions.
    row("routeros-simulator", &[]),
    row("csi", &["types", "proto", "text"]),
    row("observer", &["backoff", "types", "bounded-http", "text"]),
    // Its tests restore backups against a real pool.
    row_with_tests(
        "controller",
        &[
            "state-machine",
            "storage",
            "replica",
            "backend",
            "backoff",
            "commands",
            "csi",
            "observer",
            "proto",
            "planted",
            "tasks",
            "text",
            "tls",
            "bounded-http",
        ],
        &["storage-server"],
    ),
    row(
        "node",
        &["backoff", "commands", "csi", "linux", "proto", "types", "tasks", "text", "tls", "bounded-http"],
    ),
    // It stores Secrets through `observer`.
    row("certificates", &["commands", "observer", "proto"]),
    // It knows neither the ledger nor a pool.
    row("schedules", &["commands", "observer", "types"]),
    // A client of the controllers. Of the ledger, it needs only the cluster version.
    row_with_tests(
        "ctl",
        &["appliance", "commands", "linux", "proto", "state-machine", "text"],
        &["certificates"],
    ),
    // It checks an address as the controllers will, with `csi`.
    row("server-admin", &["appliance", "commands", "csi", "linux", "storage-server", "text", "types"]),
    // Only the feature `development` needs `lab`. The tests write the reference of the settings.
    row_with_tests(
        "rds-csi",
        &[
            "certificates",
            "commands",
            "controller",
            "ctl",
            "lab",
            "node",
            "proto",
            "schedules",
            "server-admin",
        ],
        &["storage-server"],
    ),
    Row { package: "lab", dependencies: None, dev_dependencies: &[] },
    Row { package: "tests", dependencies: None, dev_dependencies: &[] },
    Row { package: "chaos", dependencies: None, dev_dependencies: &[] },
    // It checks recorded runs independently of the code that produced them.
    row("invariants", &[]),
    // The simulator uses it too.
    row("csi-client", &["proto", "tasks"]),
    row("pair-model", &["appliance", "storage-server", "tasks", "types"]),
    row(
        "simulator",
        &[
            "invariants",
            "state-machine",
            "storage",
            "replica",
            "backend",
            "controller",
            "observer",
            "proto",
            "csi",
            "node",
            "storage-server",
            "tasks",
            "pair-model",
            "csi-client",
            "types",
        ],
    ),
];

/// External crates that only some packages may depend on: prefix of the crate's name, and packages.
const RESTRICTED: &[(&str, &[&str])] = &[
    // The simulator runs openraft on simulated disks and networks.
    ("openraft", &["storage", "replica", "simulator"]),
    ("sled", &["storage"]),
    ("russh", &["backend", "routeros-simulator"]),
    ("kube", &["observer"]),
    // The tests parse the rendered chart into the API's types.
    ("k8s-openapi", &["observer", "tests"]),
];

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// `dev` or `build`; absent for a normal one.
    kind: Option<String>,
    /// Set if it is a package of this workspace.
    path: Option<String>,
}

impl Dependency {
    fn is_for_tests(&self) -> bool {
        self.kind.as_deref() == Some("dev")
    }
}

/// The packages of the workspace at `directory`.
fn packages(directory: &Path) -> Vec<Package> {
    let arguments = ["metadata", "--no-deps", "--format-version", "1", "--offline"];
    let text = output_of("cargo", &arguments, directory);
    serde_json::from_str::<Metadata>(&text).expect("cargo's metadata").packages
}

/// Dependencies between packages that are not in the table.
fn wrong_edges(packages: &[Package]) -> Vec<String> {
    let mut found = Vec::new();
    for package in packages {
        let Some(row) = TABLE.iter().find(|row| row.package == package.name) else { continue };
        let Some(dependencies) = row.dependencies else { continue };
        for dependency in package.dependencies.iter().filter(|dependency| dependency.path.is_some()) {
            let name = dependency.name.as_str();
            // `planted` is empty in released programs. A package's tests name the package to enable a feature.
            let allowed = name == "planted"
                || name == package.name
                || dependencies.contains(&name)
                || (dependency.is_for_tests() && (name == "testkit" || row.dev_dependencies.contains(&name)));
            if !allowed {
                found.push(format!("{} depends on {name}", package.name));
            }
        }
    }
    found
}

/// Dependencies on restricted crates.
fn restricted_crates(packages: &[Package]) -> Vec<String> {
    let mut found = Vec::new();
    for package in packages {
        for dependency in package.dependencies.iter().filter(|dependency| dependency.path.is_none()) {
            for (restricted, allowed) in RESTRICTED {
                if dependency.name.starts_with(restricted) && !allowed.contains(&package.name.as_str()) {
                    found.push(format!(
                        "{} depends on {}, which only {allowed:?} may use",
                        package.name, dependency.name
                    ));
                }
            }
        }
    }
    found
}

fn packages_without_row(packages: &[Package]) -> Vec<String> {
    let known: BTreeSet<_> = TABLE.iter().map(|row| row.package).collect();
    let unknown = packages.iter().filter(|package| !known.contains(package.name.as_str()));
    unknown.map(|package| package.name.clone()).collect()
}

#[test]
fn every_package_has_a_row() {
    let packages = packages(&root());
    assert!(packages.len() >= 10, "cargo lists only {} packages", packages.len());
    expect_none("packages without a row in tests/tidy/edges.rs", &packages_without_row(&packages));
}

#[test]
fn a_package_has_the_name_of_its_folder() {
    let differs =
        |package: &Package| !package.manifest_path.ends_with(format!("{}/Cargo.toml", package.name));
    let wrong: Vec<_> = packages(&root()).into_iter().filter(differs).map(|package| package.name).collect();
    expect_none("packages in a folder of another name", &wrong);
}

#[test]
fn packages_have_only_allowed_dependencies() {
    expect_none("dependencies that tests/tidy/edges.rs does not allow", &wrong_edges(&packages(&root())));
}

/// The packages of this workspace that the library of `name` needs, also through others.
fn needed_by(packages: &[Package], name: &str) -> BTreeSet<String> {
    let mut needed = BTreeSet::new();
    let Some(package) = packages.iter().find(|package| package.name == name) else { return needed };
    for dependency in package.dependencies.iter().filter(|it| it.path.is_some() && !it.is_for_tests()) {
        needed.insert(dependency.name.clone());
        needed.extend(needed_by(packages, &dependency.name));
    }
    needed
}

#[test]
fn a_changed_rule_of_the_ledger_rebuilds_neither_node_nor_server() {
    let packages = packages(&root());
    assert!(needed_by(&packages, "rds-csi").contains("state-machine"), "indirect dependencies are not found");
    for name in ["node", "storage-server", "server-admin"] {
        let needed = needed_by(&packages, name);
        assert!(needed.contains("types") && !needed.contains("state-machine"), "{name} needs {needed:?}");
    }
}

#[test]
fn openraft_sled_and_the_kubernetes_client_are_restricted() {
    expect_none("dependencies on restricted crates", &restricted_crates(&packages(&root())));
}

/// Creates a workspace with these packages: name and dependency tables of the manifest.
fn example(manifests: &[(&str, &str)]) -> Vec<Package> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let names: Vec<_> = manifests.iter().map(|(name, _)| *name).collect();
    let workspace = format!("[workspace]\nresolver = \"3\"\nmembers = {names:?}\n");
    fs::write(directory.path().join("Cargo.toml"), workspace).expect("writable");
    for (name, dependencies) in manifests {
        let package = directory.path().join(name);
        fs::create_dir_all(package.join("src")).expect("writable");
        fs::write(package.join("src/lib.rs"), "").expect("writable");
        let manifest = format!("[package]\nname = \"{name}\"\nversion = \"0.1.0\"\n{dependencies}");
        fs::write(package.join("Cargo.toml"), manifest).expect("writable");
    }
    packages(directory.path())
}

#[test]
fn a_wrong_dependency_is_detected() {
    let found = example(&[
        ("state-machine", ""),
        ("routeros-simulator", ""),
        ("storage", "[dependencies]\nstate-machine = { path = \"../state-machine\" }"),
        // Allowed only in tests.
        ("backend", "[dev-dependencies]\nrouteros-simulator = { path = \"../routeros-simulator\" }"),
        // Dependencies in other tables, and renamed ones.
        ("node", "[dev-dependencies]\nbox = { package = \"backend\", path = \"../backend\" }"),
        ("csi", "[target.'cfg(unix)'.dependencies]\nstorage = { path = \"../storage\" }"),
        ("controller", "[dependencies]\nrouteros-simulator = { path = \"../routeros-simulator\" }"),
        ("attic", ""),
    ]);
    let mut edges = wrong_edges(&found);
    edges.sort();
    assert_eq!(
        edges,
        ["controller depends on routeros-simulator", "csi depends on storage", "node depends on backend"]
    );
    assert_eq!(packages_without_row(&found), ["attic"]);
}

#[test]
fn a_restricted_crate_is_detected() {
    let found = example(&[
        ("storage", "[dependencies]\nopenraft = \"0.10\"\nsled = \"0.34\""),
        (
            "replica",
            "[dependencies]\nopenraft = \"0.10\"\nraft_log = { package = \"sled\", version = \"0.34\" }",
        ),
        ("controller", "[dependencies]\nkube-runtime = \"1\""),
        ("observer", "[dependencies]\nkube-client = \"1\"\nk8s-openapi = \"1\""),
    ]);
    let wrong = restricted_crates(&found);
    assert_eq!(wrong.len(), 2, "{wrong:?}");
    assert!(wrong.iter().any(|line| line.starts_with("replica depends on sled")), "{wrong:?}");
    assert!(wrong.iter().any(|line| line.starts_with("controller depends on kube-runtime")), "{wrong:?}");
}
