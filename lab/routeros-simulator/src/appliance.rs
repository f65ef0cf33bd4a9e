//! The state of the simulated appliance: disks, files, script objects and pools.
//!
//! Behaves as observed on hardware: removing a disk keeps its file; removing or setting nothing succeeds; an
//! existing slot or file is not added again; a full pool reports `not enough space`.
//!
//! - `exports`: keeps the exporter in step with the disks

mod exports;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::backing::Backing;
use crate::config::{Pool, SimulatorConfig};
use crate::contents::{Change, Contents, ScriptObject};
use crate::exporter::Exporter;
use crate::log::Effect;
use crate::script::ast::Menu;
use crate::script::value::Value;

/// A file-backed disk of the simulated appliance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SimulatedDisk {
    pub slot: String,
    /// As given by the client.
    pub file_path: String,
    pub size_bytes: u64,
    /// The appliance mounts the disk's file system. That is the default.
    pub mount_filesystem: bool,
    pub compress: bool,
    pub exported: bool,
    pub nvme_port: u16,
    pub nqn: String,
    /// Comma-separated host NQNs that may connect; empty allows any host. Stored and printed, but not
    /// enforced.
    #[serde(default)]
    pub allowed_hosts: String,
}

#[derive(Debug, Clone)]
pub(crate) struct Item {
    pub(crate) id: String,
    properties: Vec<(&'static str, Value)>,
}

impl Item {
    pub(crate) fn value(&self, key: &str) -> Option<Value> {
        self.properties.iter().find(|(found, _)| *found == key).map(|(_, value)| value.clone())
    }

    /// The item as `print as-value` returns it, with these properties or with all.
    pub(crate) fn record(&self, proplist: Option<&str>) -> Value {
        let is_wanted = |key: &str| proplist.is_none_or(|list| list.split(',').any(|name| name == key));
        let id = (".id".to_owned(), Value::Text(self.id.clone()));
        let rest = self.properties.iter().filter(|(key, _)| is_wanted(key));
        let rest = rest.map(|(key, value)| ((*key).to_owned(), value.clone()));
        Value::Record(std::iter::once(id).chain(rest).collect())
    }
}

/// An error message of the appliance.
type ErrorMessage = String;
type Arguments = BTreeMap<String, Value>;

#[derive(Debug)]
pub(crate) struct Appliance {
    pub(crate) contents: Contents,
    pools: Vec<Pool>,
    backing: Backing,
    longest_slot: Option<usize>,
    /// Creates real exports, if configured.
    exporter: Option<Exporter>,
}

impl Appliance {
    pub(crate) fn new(contents: Contents, config: &SimulatorConfig) -> Self {
        let backing = Backing::new(config.backing_directory.clone());
        let (pools, longest_slot) = (config.pools.clone(), config.longest_slot);
        Self { contents, pools, backing, longest_slot, exporter: None }
    }

    pub(crate) fn disks(&self) -> Vec<SimulatedDisk> {
        self.contents.get().disks.values().cloned().collect()
    }

    pub(crate) fn files(&self) -> BTreeMap<String, u64> {
        self.contents.get().files.clone()
    }

    /// Adds a disk and its file without any check, for tests that need foreign or unusual ones.
    pub(crate) fn plant_disk(&mut self, disk: SimulatedDisk) {
        self.plant_file(&disk.file_path, disk.size_bytes);
        let id = self.new_id();
        self.contents.change(Change::Disk(id, Some(disk)));
    }

    pub(crate) fn plant_file(&mut self, name: &str, size_bytes: u64) {
        self.contents.change(Change::File(file_name(name).to_owned(), Some(size_bytes)));
    }

    fn new_id(&mut self) -> u64 {
        let id = self.contents.get().next_id + 1;
        self.contents.change(Change::NextId(id));
        id
    }

    /// `/disk add`. Without the export if `may_export` is false.
    pub(crate) fn add_disk(
        &mut self,
        arguments: &Arguments,
        may_export: bool,
    ) -> Result<Effect, ErrorMessage> {
        let text = |key: &str| arguments.get(key).map(Value::to_text);
        if text("type").as_deref() != Some("file") {
            return Err("invalid parameter".to_owned());
        }
        let file_path = text("file-path").ok_or("invalid parameter")?;
        let name = file_name(&file_path).to_owned();
        let size_bytes = size(arguments.get("file-size")).ok_or("invalid parameter")?;
        let slot = text("slot").unwrap_or_else(|| format!("file{}", self.contents.get().next_id + 1));
        if self.longest_slot.is_some_and(|longest| slot.len() > longest) {
            return Err("invalid parameter".to_owned());
        }
        if self.contents.disks_named(&slot).any(|(_, disk)| disk.slot == slot)
            || self.contents.get().files.contains_key(&name)
        {
            return Err("failure: file already exists".to_owned());
        }
        self.require_room(&name, size_bytes)?;
        let mut disk = SimulatedDisk {
            nqn: format!("nqn.2000-02.com.mikrotik:{slot}"),
            allowed_hosts: String::new(),
            slot,
            file_path,
            size_bytes,
            mount_filesystem: true,
            compress: false,
            exported: false,
            nvme_port: 4420,
        };
        apply_arguments(&mut disk, arguments)?;
        disk.exported &= may_export;
        self.check_nqn_is_unused(None, &disk)?;
        self.backing.resize(&name, size_bytes)?;
        if let Err(message) = self.update_export(None, Some(&disk)) {
            self.backing.remove(&name)?;
            return Err(message);
        }
        self.contents.change(Change::File(name, Some(size_bytes)));
        let effect = Effect::DiskAdded {
            slot: disk.slot.clone(),
            size_bytes: disk.size_bytes,
            exported: disk.exported,
        };
        let id = self.new_id();
        self.contents.change(Change::Disk(id, Some(disk)));
        Ok(effect)
    }

    /// `/disk set` on one disk.
    pub(crate) fn set_disk(&mut self, id: &str, arguments: &Arguments) -> Result<Effect, ErrorMessage> {
        let id = number(id).ok_or("no such item")?;
        let before = self.contents.get().disks.get(&id).cloned().ok_or("no such item")?;
        let mut disk = before.clone();
        apply_arguments(&mut disk, arguments)?;
        self.check_nqn_is_unused(Some(id), &disk)?;
        if let Some(value) = arguments.get("file-size") {
            let name = file_name(&disk.file_path).to_owned();
            let size_bytes = size(Some(value)).ok_or("invalid parameter")?;
            self.require_room(&name, size_bytes.saturating_sub(disk.size_bytes))?;
            self.backing.resize(&name, size_bytes)?;
            self.contents.change(Change::File(name, Some(size_bytes)));
            disk.size_bytes = size_bytes;
        }
        self.update_export(Some(&before), Some(&disk))?;
        let effect =
            Effect::DiskSet { slot: disk.slot.clone(), size_bytes: disk.size_bytes, exported: disk.exported };
        self.contents.change(Change::Disk(id, Some(disk)));
        Ok(effect)
    }

    /// `/disk remove` of one disk. Its file is kept.
    pub(crate) fn remove_disk(&mut self, id: &str) -> Result<Effect, ErrorMessage> {
        let id = number(id).ok_or("no such item")?;
        let disk = self.contents.get().disks.get(&id).cloned().ok_or("no such item")?;
        self.update_export(Some(&disk), None)?;
        self.contents.change(Change::Disk(id, None));
        Ok(Effect::DiskRemoved { slot: disk.slot })
    }

    /// `/file remove` of one file, even if a disk uses it: the less favourable assumption about hardware.
    pub(crate) fn remove_file(&mut self, id: &str) -> Result<Effect, ErrorMessage> {
        let name = id.strip_prefix("*F").ok_or("no such item")?;
        self.contents.get().files.get(name).ok_or("no such item")?;
        self.contents.change(Change::File(name.to_owned(), None));
        self.backing.remove(name)?;
        Ok(Effect::FileRemoved { name: name.to_owned() })
    }

    /// `/system script add`.
    pub(crate) fn add_script(&mut self, arguments: &Arguments) -> Result<Effect, ErrorMessage> {
        let name = arguments.get("name").map(Value::to_text).ok_or("invalid parameter")?;
        if self.contents.get().scripts.iter().any(|script| script.name == name) {
            return Err("failure: item with such name already exists".to_owned());
        }
        let source = arguments.get("source").map(Value::to_text).unwrap_or_default();
        let id = self.new_id();
        let mut scripts = self.contents.get().scripts.clone();
        scripts.push(ScriptObject { id, name: name.clone(), source: source.clone() });
        self.contents.change(Change::Scripts(scripts));
        Ok(Effect::ScriptSet { name, source })
    }

    /// `/system script set` on one object.
    pub(crate) fn set_script(&mut self, id: &str, arguments: &Arguments) -> Result<Effect, ErrorMessage> {
        let id = number(id).ok_or("no such item")?;
        let mut scripts = self.contents.get().scripts.clone();
        let script = scripts.iter_mut().find(|script| script.id == id).ok_or("no such item")?;
        if let Some(source) = arguments.get("source") {
            script.source = source.to_text();
        }
        let effect = Effect::ScriptSet { name: script.name.clone(), source: script.source.clone() };
        self.contents.change(Change::Scripts(scripts));
        Ok(effect)
    }

    /// `/system script remove` of one object.
    pub(crate) fn remove_script(&mut self, id: &str) -> Result<Effect, ErrorMessage> {
        let id = number(id).ok_or("no such item")?;
        let mut scripts = self.contents.get().scripts.clone();
        let index = scripts.iter().position(|script| script.id == id).ok_or("no such item")?;
        let name = scripts.remove(index).name;
        self.contents.change(Change::Scripts(scripts));
        Ok(Effect::ScriptRemoved { name })
    }

    fn require_room(&self, name: &str, bytes: u64) -> Result<(), ErrorMessage> {
        let pool = self.pools.iter().find(|pool| is_in(name, pool)).ok_or("invalid parameter")?;
        if self.free_bytes(pool) < bytes { Err("not enough space".to_owned()) } else { Ok(()) }
    }

    fn free_bytes(&self, pool: &Pool) -> u64 {
        pool.free_bytes.saturating_sub(self.contents.bytes_in(|directory| is_in(directory, pool)))
    }

    /// Like `items`, but may leave out the disks and files that have none of these names as their slot or path.
    pub(crate) fn items_named(&self, menu: Menu, names: &BTreeSet<String>) -> Vec<Item> {
        match menu {
            Menu::Disk => {
                let disks: BTreeMap<_, _> =
                    names.iter().flat_map(|name| self.contents.disks_named(name)).collect();
                self.pools_and(disks)
            }
            Menu::File => names
                .iter()
                .filter_map(|name| Some(file_item(name, *self.contents.get().files.get(name)?)))
                .collect(),
            Menu::SystemScript | Menu::SystemIdentity | Menu::SystemResource => self.items(menu),
        }
    }

    fn pools_and<'a>(&self, disks: impl IntoIterator<Item = (&'a u64, &'a SimulatedDisk)>) -> Vec<Item> {
        let pools =
            self.pools.iter().enumerate().map(|(index, pool)| pool_item(index, pool, self.free_bytes(pool)));
        pools.chain(disks.into_iter().map(|(id, disk)| disk_item(*id, disk))).collect()
    }

    /// The items of `menu` in print order.
    pub(crate) fn items(&self, menu: Menu) -> Vec<Item> {
        match menu {
            Menu::Disk => self.pools_and(&self.contents.get().disks),
            Menu::File => {
                self.contents.get().files.iter().map(|(name, size)| file_item(name, *size)).collect()
            }
            Menu::SystemScript => self
                .contents
                .get()
                .scripts
                .iter()
                .map(|script| {
                    item(
                        format!("*{:X}", script.id),
                        vec![("name", text(script.name.clone())), ("source", text(script.source.clone()))],
                    )
                })
                .collect(),
            Menu::SystemIdentity => {
                vec![item("*0".to_owned(), vec![("name", text("SimulatedRDS"))])]
            }
            Menu::SystemResource => vec![item(
                "*0".to_owned(),
                vec![("version", text("7.0 (simulated)")), ("board-name", text("SimulatedRDS"))],
            )],
        }
    }
}

fn item(id: String, properties: Vec<(&'static str, Value)>) -> Item {
    Item { id, properties }
}

fn text(text: impl Into<String>) -> Value {
    Value::Text(text.into())
}

fn count(number: u64) -> Value {
    i64::try_from(number).map_or(Value::Nothing, Value::Number)
}

fn disk_item(id: u64, disk: &SimulatedDisk) -> Item {
    let properties = vec![
        ("type", text("file")),
        ("slot", text(disk.slot.clone())),
        ("slot-default", text(String::new())),
        ("parent", text(String::new())),
        ("fs", text("-")),
        ("model", text(disk.file_path.clone())),
        ("size", count(disk.size_bytes)),
        ("mount-filesystem", Value::Bool(disk.mount_filesystem)),
        ("mount-read-only", Value::Bool(false)),
        ("compress", Value::Bool(disk.compress)),
        ("sector-size", count(512)),
        ("raid-master", text("none")),
        ("nvme-tcp-export", Value::Bool(disk.exported)),
        ("nvme-tcp-server-port", count(disk.nvme_port.into())),
        ("nvme-tcp-server-nqn", text(disk.nqn.clone())),
        ("nvme-tcp-server-allow-host-name", text(disk.allowed_hosts.clone())),
        ("iscsi-export", Value::Bool(false)),
        ("nfs-sharing", Value::Bool(false)),
        ("smb-sharing", Value::Bool(false)),
        ("media-sharing", Value::Bool(false)),
        ("media-interface", text("none")),
        ("swap", Value::Bool(false)),
        ("file-path", text(&disk.file_path)),
        ("file-size", count(disk.size_bytes)),
        ("file-offset", count(0)),
    ];
    item(format!("*{id:X}"), properties)
}

fn pool_item(index: usize, pool: &Pool, free_bytes: u64) -> Item {
    let used = pool.size_bytes.saturating_sub(free_bytes);
    let percent = u128::from(used) * 100 / u128::from(pool.size_bytes.max(1));
    let properties = vec![
        ("type", text("raid")),
        ("slot", text(pool.slot.clone())),
        ("slot-default", text(String::new())),
        ("parent", text(String::new())),
        ("fs", text("btrfs")),
        ("model", text("RAID0 striped")),
        ("size", count(pool.size_bytes)),
        ("free", count(free_bytes)),
        ("use", text(format!("{percent}%"))),
        ("mount-point", text(pool.mount_point.clone())),
        ("state", text("clean")),
    ];
    item(format!("*B00{index:X}"), properties)
}

fn file_item(name: &str, size_bytes: u64) -> Item {
    let properties = vec![
        ("name", text(name)),
        ("type", text(".img file")),
        ("size", count(size_bytes)),
        ("last-modified", text("2025-11-11 14:32:41")),
    ];
    item(format!("*F{name}"), properties)
}

/// Applies the arguments that `add` and `set` have in common.
fn apply_arguments(disk: &mut SimulatedDisk, arguments: &Arguments) -> Result<(), ErrorMessage> {
    let flag = |key: &str, current: bool| match arguments.get(key) {
        None => Ok(current),
        Some(value) if value.equals(&Value::Bool(true)) => Ok(true),
        Some(value) if value.equals(&Value::Bool(false)) => Ok(false),
        Some(_) => Err("invalid parameter".to_owned()),
    };
    disk.mount_filesystem = flag("mount-filesystem", disk.mount_filesystem)?;
    disk.compress = flag("compress", disk.compress)?;
    disk.exported = flag("nvme-tcp-export", disk.exported)?;
    if let Some(port) = arguments.get("nvme-tcp-server-port") {
        disk.nvme_port = port.to_text().parse().map_err(|_| "invalid parameter")?;
    }
    if let Some(nqn) = arguments.get("nvme-tcp-server-nqn") {
        disk.nqn = nqn.to_text();
    }
    if let Some(hosts) = arguments.get("nvme-tcp-server-allow-host-name") {
        disk.allowed_hosts = hosts.to_text();
    }
    Ok(())
}

fn number(id: &str) -> Option<u64> {
    u64::from_str_radix(id.strip_prefix('*')?, 16).ok()
}

/// Parses a size: digits, optionally followed by a binary unit.
fn size(value: Option<&Value>) -> Option<u64> {
    let text = value?.to_text();
    let (digits, shift) = match text.strip_suffix(['K', 'M', 'G', 'T']) {
        Some(digits) => (digits, 10 * (1 + "KMGT".find(text.chars().last()?)? as u32)),
        None => (text.as_str(), 0),
    };
    digits.parse::<u64>().ok()?.checked_mul(1 << shift)
}

fn file_name(path: &str) -> &str {
    path.trim_start_matches('/')
}

fn is_in(name: &str, pool: &Pool) -> bool {
    name.strip_prefix(pool.mount_point.as_str()).is_some_and(|rest| rest.starts_with('/'))
}
