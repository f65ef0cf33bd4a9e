//! Kubernetes' external storage suite: `tests/kubernetes/run --suite`. It runs as `lab/storage-suite.md` describes, and that page
//! has to explain each skipped case. The appliance is the Linux server of [`linux`], with loop devices for NVMe/TCP.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::images;
use crate::cluster::program::{built, run as run_command, tree};
use crate::cluster::{Cluster, ZONE};
use crate::driver;
use crate::volumes::linux;

const PAGE: &str = "lab/storage-suite.md";
const SUITE: &str = "External Storage";
/// Number of cases that run at once. They wait for most of their time.
const PROCESSES: u8 = 12;
const REGISTRY: &str = "registry.k8s.io/e2e-test-images";

pub(crate) async fn run(cluster: &mut Cluster, patterns: &[String]) -> Result<()> {
    cluster.import(&create_images(&cluster.directory.join("images"))?)?;
    let topology = format!("topology.{}={}", ZONE.0.replace('.', r"\."), ZONE.1);
    // ext4 needs CAP_SYS_RESOURCE to grow while it is mounted, which root lacks in some development environments.
    let default_is_xfs = r"storageClasses[2].parameters.csi\.storage\.k8s\.io/fstype=xfs";
    let is_late = "storageClasses[2].volumeBindingMode=WaitForFirstConsumer";
    let settings = [&topology, "node.maxVolumes=20", default_is_xfs, is_late];
    linux::install_first(cluster, &settings).context("the installation")?;
    cluster.apply(&[json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttributesClass", "metadata": {"name": "rds-slow"},
        "driverName": driver::NAME, "parameters": {"writeIops": "500", "writeBytesPerSecond": "50Mi"},
    })])?;

    let page = fs::read_to_string(tree().join(PAGE))?;
    let report = cluster.logs().join("suite.json");
    let is_success = run_ginkgo(cluster, &page, patterns, &report).await?;
    let report: Value =
        serde_json::from_str(&fs::read_to_string(report).context("the suite left no report")?)?;
    judge(cluster, &report, &page, patterns.is_empty())?;
    ensure!(is_success, "ginkgo failed: see suite.log");
    cluster.expect_healthy()?;
    cluster.all_deleted().await
}

async fn run_ginkgo(cluster: &Cluster, page: &str, patterns: &[String], report: &Path) -> Result<bool> {
    let skip =
        page.split_once("--skip='").and_then(|(_, rest)| rest.split_once('\'')).context("no --skip")?.0;
    let log = fs::File::create(cluster.logs().join("suite.log"))?;
    let mut ginkgo = tokio::process::Command::new(built("ginkgo")?);
    ginkgo.current_dir(&cluster.directory).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
    ginkgo.args([
        "--no-color",
        "--silence-skips",
        "--timeout=3h",
        &format!("--procs={PROCESSES}"),
        &format!("--skip={skip}"),
    ]);
    ginkgo.arg(format!("--focus={SUITE}.*({})", patterns.join("|")));
    ginkgo.arg("--json-report").arg(report).arg(built("e2e.test")?).arg("--");
    ginkgo
        .arg("--kubeconfig")
        .arg(cluster.control_plane.administrator())
        .arg("--kubectl-path")
        .arg(built("kubectl")?);
    ginkgo.arg("--storage.testdriver").arg(tree().join("lab/storage-suite.yaml"));
    Ok(ginkgo.status().await.context("cannot run ginkgo")?.success())
}

/// Prints the counts, and fails for a case that has neither passed nor been skipped for a reason of the page.
fn judge(cluster: &Cluster, report: &Value, page: &str, is_complete: bool) -> Result<()> {
    let reasons =
        Vec::from_iter(page.lines().filter_map(|line| Some(line.strip_prefix("| `")?.split_once('`')?.0)));
    let mut skipped = BTreeMap::from_iter(reasons.iter().map(|reason| (*reason, 0)));
    let (mut passed, mut wrong) = (0, Vec::new());
    for case in report[0]["SpecReports"].as_array().context("a report without cases")? {
        let containers = case["ContainerHierarchyTexts"].as_array().into_iter().flatten();
        let name =
            Vec::from_iter(containers.chain([&case["LeafNodeText"]]).filter_map(Value::as_str)).join(" ");
        let message = case["Failure"]["Message"].as_str().unwrap_or_default();
        if !name.contains(SUITE) {
            continue;
        }
        // Without a message, `--skip` or `--focus` has left it out.
        let why = if message.is_empty() { &name } else { message };
        match (case["State"].as_str(), reasons.iter().find(|reason| why.contains(**reason))) {
            (Some("passed"), _) => passed += 1,
            (Some("skipped"), Some(reason)) => *skipped.entry(reason).or_default() += 1,
            (Some("skipped"), None) if message.is_empty() && !is_complete => {}
            _ => wrong.push(format!("{}: {name}: {message}", case["State"])),
        }
    }
    for (reason, count) in &skipped {
        cluster.print(&format!("{count:4} skipped: {reason}"));
    }
    let sum: usize = skipped.values().sum();
    cluster.print(&format!("{passed} passed, {} failed or not explained, {sum} skipped", wrong.len()));
    ensure!(
        passed > 0 && wrong.is_empty(),
        "{passed} cases passed, and these did not:\n{}",
        wrong.join("\n")
    );
    let unused = skipped.iter().find(|(_, count)| is_complete && **count == 0);
    ensure!(unused.is_none(), "{PAGE} has a reason for which no case was skipped: {unused:?}");
    Ok(())
}

/// Substitutes for the suite's images, under their names.
fn create_images(directory: &Path) -> Result<[PathBuf; 2]> {
    let config = |field: &str, words: Value| json!({field: words, "Env": ["PATH=/usr/sbin:/usr/bin:/bin"]});
    let waits = config("Cmd", json!(["sh", "-c", "trap exit TERM; sleep infinity & wait"]));

    let small = directory.join("suite-busybox");
    images::install_busybox(&small)?;
    let names = [
        format!("{REGISTRY}/busybox:1.37.0-1"),
        format!("{REGISTRY}/nginx:1.15-4"),
        "registry.k8s.io/pause:3.10.2".into(),
    ];
    let small = images::archive_all(&small, None, &names.map(|name| (name, waits.clone())))?;

    let (large, debian) = (directory.join("suite-debian"), directory.join("debian.tar"));
    run_command(Command::new("tar").arg("-cf").arg(&debian).arg("-C").arg(images::debian()?).arg("."))?;
    images::add_programs(&large, &["agnhost"])?;
    std::os::unix::fs::symlink("usr/bin/agnhost", large.join("root/agnhost"))?;
    let mut agnhost = config("Entrypoint", json!(["/agnhost"]));
    agnhost["Cmd"] = json!(["pause"]);
    let both = [
        (format!("{REGISTRY}/agnhost:2.63.0"), agnhost),
        (format!("{REGISTRY}/glibc-dns-testing:2.0.0"), waits),
    ];
    Ok([small, images::archive_all(&large, Some(&debian), &both)?])
}
