//! The archive for a bug report. It has only what is listed here: no Secrets, and no pods or classes of other programs,
//! whose settings could contain passwords.

use std::collections::BTreeSet;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::DRIVER;
use crate::json::Fields;
use crate::kubectl::{Kubectl, OF_DRIVER};

const LOG_LINES: &str = "--tail=5000";

struct Bundle {
    archive: tar::Builder<GzEncoder<NamedTempFile>>,
    contents: String,
}

/// Returns the list of the contents.
pub(crate) fn write(kubectl: &Kubectl, path: Option<PathBuf>) -> Result<String> {
    let now = Timestamp::now().strftime("%Y%m%dT%H%M%SZ").to_string();
    let path = path.unwrap_or_else(|| format!("rds-csi-{now}.tar.gz").into());
    ensure!(!path.exists(), "{} exists already; give another file name", path.display());
    let not_written = || format!("cannot write {}", path.display());
    let file = NamedTempFile::new_in(path.parent().unwrap_or(Path::new("."))).with_context(not_written)?;
    let mut bundle = Bundle {
        archive: tar::Builder::new(GzEncoder::new(file, Compression::default())),
        contents: format!("Collected at {now} by kubectl-rds {}\n\n", env!("BUILD_VERSION")),
    };
    let namespace = kubectl.driver_namespace()?;
    bundle.add_objects(kubectl, &namespace)?;
    bundle.add_ledger(kubectl)?;
    bundle.add_logs(kubectl, &namespace)?;
    let contents = bundle.contents.clone();
    bundle.add("CONTENTS", "this list", Ok(contents.clone()))?;
    let file = bundle.archive.into_inner().and_then(GzEncoder::finish).with_context(not_written)?;
    file.persist_noclobber(&path).with_context(not_written)?;
    Ok(format!(
        "{contents}\nWrote {}. It has no Secrets, but the names and addresses of your nodes, claims and VMs.\n",
        path.display()
    ))
}

impl Bundle {
    /// What cannot be read is noted in the list: a bundle is needed most when something is broken.
    fn add(&mut self, name: &str, what: &str, content: Result<String>) -> Result<()> {
        match content {
            Ok(content) => {
                let mut header = tar::Header::new_gnu();
                header.set_size(content.len() as u64);
                header.set_mode(0o600);
                header.set_mtime(Timestamp::now().as_second().unsigned_abs());
                let added = self.archive.append_data(
                    &mut header,
                    format!("rds-csi-bundle/{name}"),
                    content.as_bytes(),
                );
                added.context("cannot write the archive")?;
                self.contents += &format!("{name:44} {what}\n");
            }
            Err(error) => self.contents += &format!("{name:44} MISSING: {error:#}\n"),
        }
        Ok(())
    }

    fn add_objects(&mut self, kubectl: &Kubectl, namespace: &str) -> Result<()> {
        let own =
            |kinds: &str| kubectl.run(&["get", kinds, "--namespace", namespace, OF_DRIVER, "--output=yaml"]);
        self.add("settings.yaml", "the driver's ConfigMaps", own("configmaps"))?;
        self.add(
            "workloads.yaml",
            "the driver's pods and their owners",
            own("statefulsets,daemonsets,pods"),
        )?;
        self.add(
            "nodes.txt",
            "states and versions of the nodes",
            kubectl.run(&["get", "nodes", "--output=wide"]),
        )?;
        let mut names = BTreeSet::new();
        for (kind, field) in [
            ("storageclasses", "/provisioner"),
            ("persistentvolumes", "/spec/csi/driver"),
            ("volumeattachments", "/spec/attacher"),
        ] {
            let ours = kubectl.list(&[kind], |object| object.text(field) == DRIVER);
            if kind == "persistentvolumes" {
                names.extend(ours.iter().flatten().map(|volume| volume.name().to_owned()));
            }
            self.add(&format!("{kind}.json"), "those of this driver", ours.map(pretty))?;
        }
        let pods = kubectl.list(&["pods", "--namespace", namespace, OF_DRIVER], |_| true).unwrap_or_default();
        let events = kubectl.list(&["events", "--all-namespaces"], |event| {
            event.text("/source/component").contains(DRIVER)
                || pods.iter().any(|pod| pod.text("/metadata/uid") == event.text("/involvedObject/uid"))
                || event.text("/message").split('"').any(|quoted| names.contains(quoted))
        });
        self.add("events.json", "events of the driver, its pods and its volumes", events.map(pretty))
    }

    fn add_ledger(&mut self, kubectl: &Kubectl) -> Result<()> {
        let controller = match kubectl.controller() {
            Ok(controller) => controller,
            Err(error) => return self.add("ctl/", "", Err(error)),
        };
        for command in ["status", "appliances", "volumes", "snapshots", "migrations", "orphans", "hotplug"] {
            let what = format!("the output of `ctl {command}`");
            self.add(&format!("ctl/{command}.json"), &what, controller.ctl(&[command]).map(pretty))?;
        }
        Ok(())
    }

    fn add_logs(&mut self, kubectl: &Kubectl, namespace: &str) -> Result<()> {
        let pods = match kubectl.list(&["pods", "--namespace", namespace, OF_DRIVER], |_| true) {
            Ok(pods) => pods,
            Err(error) => return self.add("logs/", "", Err(error)),
        };
        for pod in &pods {
            let name = pod.name();
            let log = |flags: &[&str]| {
                kubectl.run(&[&["logs", "--namespace", namespace, name, LOG_LINES], flags].concat())
            };
            let all = log(&["--all-containers", "--prefix", "--ignore-errors"]);
            self.add(&format!("logs/{name}.log"), "the end of each container's log", all)?;
            for status in
                pod.list("/status/containerStatuses").iter().filter(|one| one.number("/restartCount") > 0)
            {
                let container = status.text("/name");
                let previous = log(&["--previous", "--container", container]);
                self.add(
                    &format!("logs/{name}.{container}.log"),
                    "the log before the last restart",
                    previous,
                )?;
            }
        }
        Ok(())
    }
}

fn pretty(value: impl Into<Value>) -> String {
    format!("{:#}\n", value.into())
}
