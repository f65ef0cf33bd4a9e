//! The archive for a bug report. It has only what is listed here: no Secrets, and no pods or classes of other programs,
//! whose settings could contain passwords.

use std::collections::BTreeSet;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tempfile::NamedTempFile;

use crate::DRIVER;
use crate::kubectl::{Kubectl, OF_DRIVER};
use crate::objects::{self, Event, PersistentVolume, Pod, StorageClass, VolumeAttachment};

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
        let what = "those of this driver";
        let classes = whole(kubectl, &["storageclasses"], |class: StorageClass| class.provisioner == DRIVER);
        self.add("storageclasses.json", what, classes)?;
        let mut names = BTreeSet::new();
        let volumes = whole(kubectl, &["persistentvolumes"], |volume: PersistentVolume| {
            if volume.is_of_driver() {
                names.insert(volume.name().to_owned());
            }
            volume.is_of_driver()
        });
        self.add("persistentvolumes.json", what, volumes)?;
        let attachments =
            whole(kubectl, &["volumeattachments"], |one: VolumeAttachment| one.spec.attacher == DRIVER);
        self.add("volumeattachments.json", what, attachments)?;
        let pods: Vec<Pod> =
            kubectl.list(&["pods", "--namespace", namespace, OF_DRIVER], |_| true).unwrap_or_default();
        let events = whole(kubectl, &["events", "--all-namespaces"], |event: Event| {
            event.source.component.contains(DRIVER)
                || pods.iter().any(|pod| event.is_about(&pod.metadata))
                || event.message.split('"').any(|quoted| names.contains(quoted))
        });
        self.add("events.json", "events of the driver, its pods and its volumes", events)
    }

    fn add_ledger(&mut self, kubectl: &Kubectl) -> Result<()> {
        let controller = match kubectl.controller() {
            Ok(controller) => controller,
            Err(error) => return self.add("ctl/", "", Err(error)),
        };
        for command in ["status", "appliances", "volumes", "snapshots", "migrations", "orphans", "hotplug"] {
            let what = format!("the output of `ctl {command}`");
            self.add(&format!("ctl/{command}.json"), &what, controller.ctl_json(&[command]).map(pretty))?;
        }
        Ok(())
    }

    fn add_logs(&mut self, kubectl: &Kubectl, namespace: &str) -> Result<()> {
        let pods: Vec<Pod> = match kubectl.list(&["pods", "--namespace", namespace, OF_DRIVER], |_| true) {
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
            for status in pod.status.container_statuses.iter().filter(|one| one.restart_count > 0) {
                let container = &status.name;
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

/// The wanted objects as JSON, with all of their fields.
fn whole<T: DeserializeOwned + Default>(
    kubectl: &Kubectl,
    words: &[&str],
    mut is_wanted: impl FnMut(T) -> bool,
) -> Result<String> {
    let mut all = kubectl.list_json(words)?;
    all.retain(|object| is_wanted(objects::read(object.clone())));
    Ok(pretty(all))
}

fn pretty(value: impl Into<Value>) -> String {
    format!("{:#}\n", value.into())
}
