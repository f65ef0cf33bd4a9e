//! The kernel's NVMe/TCP target, after `drivers/nvme/target/configfs.c` of Linux 6.12. A namespace opens its file when it is
//! enabled. A subsystem's link to the port lets its host connect, and the link's removal ends the connection at once. A group that
//! is linked, or has links or namespaces, cannot be removed. Hosts' names and keys are not checked.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use backend::ExportId;
use state_machine::{Nqn, VolumeId};
use storage_server::PoolError;
use storage_server::system::{Configfs, Hold, Kernel, PortRule, TimedWork, Watch};

use super::files::{File, below, names_in, parent_of};
use super::process::{OnDrop, Process, text};

pub(super) const ROOT: &str = "/nvmet";
const FAILING_DEVICE: &str = "/dev/failing";

#[derive(Debug)]
enum Item {
    Group,
    Attribute(String),
    Link(String),
}

#[derive(Debug, Default)]
pub(super) struct Target {
    items: BTreeMap<String, Item>,
    /// Of the enabled namespaces, by their groups.
    files: BTreeMap<String, Arc<File>>,
    /// The exports that hosts can connect to, with the groups of their namespaces.
    pub(super) offered: BTreeMap<ExportId, String>,
    /// No host can begin to connect.
    pub(super) is_blocked: bool,
}

/// The export that a link to the port offers.
fn export_at(link: &str) -> Option<ExportId> {
    let (_, nqn) = link.strip_prefix("/nvmet/ports/")?.rsplit_once('/')?;
    Some(ExportId {
        generation: Nqn::attachment_of(nqn)?,
        volume: VolumeId::parse(nqn.rsplit(':').next()?).ok()?,
    })
}

impl Target {
    /// `None` also if its device fails all I/O.
    pub(super) fn file_of(&self, export: &ExportId) -> Option<Arc<File>> {
        self.files.get(self.offered.get(export)?).cloned()
    }

    pub(super) fn has_open(&self, file: &Arc<File>) -> bool {
        self.files.values().any(|open| Arc::ptr_eq(open, file))
    }

    /// Leaves the port and the hosts. Returns what was offered.
    pub(super) fn remove_subsystems(&mut self) -> Vec<ExportId> {
        self.items.retain(|path, _| !path.contains("/subsystems/"));
        self.files.clear();
        std::mem::take(&mut self.offered).into_keys().collect()
    }

    fn attribute(&self, path: &str) -> String {
        if let Some(Item::Attribute(value)) = self.items.get(path) { value.clone() } else { String::new() }
    }

    fn add(&mut self, path: &str, item: Item) -> io::Result<()> {
        if !self.items.contains_key(parent_of(path)) {
            return Err(ErrorKind::NotFound.into());
        }
        self.items.insert(path.to_owned(), item);
        Ok(())
    }
}

impl Configfs for Process {
    fn root(&self) -> Result<PathBuf, PoolError> {
        Ok(ROOT.into())
    }

    fn takes_any_attribute(&self) -> bool {
        true
    }

    fn read(&self, attribute: &Path) -> io::Result<String> {
        Ok(self.server()?.target.attribute(text(attribute)))
    }

    fn write(&self, attribute: &Path, value: &str) -> io::Result<()> {
        let (server, attribute) = (&mut *self.step()?, text(attribute));
        if let Some(namespace) = attribute.strip_suffix("/enable") {
            let device = server.target.attribute(&format!("{namespace}/device_path"));
            server.target.files.remove(namespace);
            if value == "1" && device != FAILING_DEVICE {
                server.target.files.insert(namespace.to_owned(), server.pool.file(&device)?);
            }
        }
        server.target.add(attribute, Item::Attribute(value.to_owned()))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.server()?.target.items.contains_key(text(path)))
    }

    fn names(&self, group: &Path) -> io::Result<Vec<String>> {
        Ok(names_in(&self.server()?.target.items, text(group)))
    }

    fn has_names(&self, group: &Path) -> io::Result<bool> {
        Ok(below(&self.server()?.target.items, text(group)).next().is_some())
    }

    fn create_group(&self, group: &Path) -> io::Result<()> {
        let items = &mut self.step()?.target.items;
        group.ancestors().for_each(|group| _ = items.entry(text(group).to_owned()).or_insert(Item::Group));
        Ok(())
    }

    fn remove_group(&self, group: &Path) -> io::Result<()> {
        let (target, group) = (&mut self.step()?.target, text(group));
        let is_linked = target.items.values().any(|item| matches!(item, Item::Link(to) if to == group));
        if is_linked || below(&target.items, group).any(|(rest, _)| rest.contains('/')) {
            return Err(ErrorKind::ResourceBusy.into());
        }
        let inside = format!("{group}/");
        target.items.retain(|path, _| path != group && !path.starts_with(&inside));
        target.files.remove(group);
        Ok(())
    }

    fn hide(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn link(&self, group: &Path, link: &Path) -> io::Result<()> {
        let (mut server, group, link) = (self.step()?, text(group), text(link));
        let target = &mut server.target;
        match (target.items.contains_key(group), target.items.contains_key(link)) {
            (false, _) => return Err(ErrorKind::NotFound.into()),
            (true, true) => return Err(ErrorKind::AlreadyExists.into()),
            (true, false) => target.add(link, Item::Link(group.to_owned()))?,
        }
        if let Some(export) = export_at(link) {
            target.offered.insert(export.clone(), format!("{group}/namespaces/1"));
            drop(server);
            self.world.export_begins(&export);
        }
        Ok(())
    }

    fn is_link(&self, path: &Path) -> bool {
        self.server().is_ok_and(|server| matches!(server.target.items.get(text(path)), Some(Item::Link(_))))
    }

    fn unlink(&self, link: &Path) -> io::Result<()> {
        let mut server = self.step()?;
        if let Some(export) = server.target.items.remove(text(link)).and_then(|_| export_at(text(link))) {
            server.target.offered.remove(&export);
            drop(server);
            self.world.pool_ends_export(&export);
        }
        Ok(())
    }

    fn lock(&self, _: &Path) -> io::Result<Hold> {
        Ok(Box::new(()))
    }

    fn watch(&self, _: &Path) -> Option<Box<dyn Watch>> {
        None
    }
}

impl Kernel for Process {
    fn with_rule(&self, _: u16, _: PortRule, work: &mut dyn FnMut()) -> io::Result<()> {
        self.step()?.target.is_blocked = true;
        let _unblock = OnDrop(|| self.world.server(self.on).target.is_blocked = false);
        work();
        Ok(())
    }

    /// A capture takes no time.
    fn with_replies_held(&self, _: u16, _: Duration, work: TimedWork<'_>) -> io::Result<bool> {
        work(&|| true);
        Ok(true)
    }

    fn let_hosts_retry_when_busy(&self, _: u16) -> io::Result<()> {
        Ok(())
    }

    fn try_listening(&self, _: SocketAddr) -> io::Result<()> {
        Ok(())
    }

    fn peers(&self, _: SocketAddr) -> io::Result<BTreeMap<String, Duration>> {
        Ok(self.world.peers(self.on))
    }

    fn refuse_stuck(&self, _: u16) -> io::Result<()> {
        Ok(())
    }

    fn loop_device_of(&self, _: &Path) -> io::Result<Option<String>> {
        Ok(None)
    }

    fn failing_device(&self, _: &Path, _: u64) -> io::Result<(PathBuf, Hold)> {
        Ok((FAILING_DEVICE.into(), Box::new(())))
    }
}
