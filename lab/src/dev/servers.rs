//! Linux servers beside a cluster's default appliance: the real program, with a simulated NVMe target.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::Context;
use storage_server::{Pool, ServerConfig};

use super::files;
use super::layout::{Fabric, Layout};

/// A named appliance.
#[derive(Debug, Clone)]
pub struct Server {
    pub name: String,
    /// Without it: as much as the default appliance has.
    pub capacity_bytes: Option<u64>,
    /// More for the controllers' `[appliances.NAME]`, such as `labels`.
    pub settings: toml::Table,
}

impl Server {
    pub fn named(name: &str) -> Self {
        Self { name: name.to_owned(), capacity_bytes: None, settings: toml::Table::new() }
    }

    /// The name of its settings file and its service. `None` if its settings have a login that leads elsewhere.
    pub(super) fn service(&self) -> Option<String> {
        (!self.settings.contains_key("login")).then(|| format!("server-{}", self.name))
    }

    /// Creates the pool, and returns the controllers' `[appliances.NAME]`. `login` is the command that they start.
    pub(super) fn create(&self, layout: &Layout, program: &Path, login: &str) -> anyhow::Result<toml::Table> {
        let (name, usual) = (&self.name, config(layout, &self.name));
        let config = ServerConfig { capacity_bytes: self.capacity_bytes.or(usual.capacity_bytes), ..usual };
        files::create_directory(&config.directory)?;
        Pool::init(&config).with_context(|| format!("cannot create the pool {name}"))?;
        let file = layout.config_path(&format!("server-{name}"));
        files::write_server_config(&file, &config)?;
        let link = layout.backing_directory().join(name);
        if layout.fabric == Fabric::Loop && !link.is_symlink() {
            symlink(config.directory.join(name), link)?;
        }

        let text = |path: &Path| path.display().to_string();
        let (program, file, volume_path) = (text(program), text(&file), format!("/{name}"));
        let subcommand = login.to_owned();
        let keys = layout.directory().join("ssh");
        let (client_key, host_key) = (text(&keys.join("client")), text(&keys.join("host.pub")));
        let mut table = toml::toml! {
            [login]
            kind = "linux"
            command = [program, "storage-server", subcommand, "--config", file]
            address = "127.0.0.1"
            private_key_file = client_key
            host_key_file = host_key

            [volumes]
            nvme_address = "127.0.0.1"
            volume_path = volume_path
        };
        table.extend(self.settings.clone());
        Ok(table)
    }
}

/// Nodes with loop devices look for all files below the default appliance's directory.
pub(super) fn config(layout: &Layout, name: &str) -> ServerConfig {
    let parent = match layout.fabric {
        Fabric::Fake => layout.directory().to_owned(),
        Fabric::Loop => layout.backing_directory(),
    };
    ServerConfig {
        directory: parent.join(format!("pool-{name}")),
        simulated_nvmet: Some(layout.state_directory(&format!("server-{name}"))),
        ..files::server_config(layout)
    }
}

/// Changes `[appliances]` in a controller's settings file.
pub(super) fn change_appliances(file: &Path, change: impl FnOnce(&mut toml::Table)) -> anyhow::Result<()> {
    let text = fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    let mut settings: toml::Table = text.parse()?;
    let appliances = settings.entry("appliances").or_insert(toml::Table::new().into());
    change(appliances.as_table_mut().context("`appliances` is not a table")?);
    files::write_toml(file, &settings)
}
