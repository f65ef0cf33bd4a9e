//! A QEMU process on a node, in the part of KubeVirt's virt-launcher. Its guest is `firmware.s`.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::vm::{EXTRAS, Guest, VmLab, firmware};

use crate::volume::Volume;
use crate::writer::PROGRESS_MS;

/// Below the ports that Linux gives to outgoing connections, such as those of NVMe/TCP.
const MIGRATION_PORT: u16 = 4_444;
/// Memory of the guest that is not zero, in bytes. It is much more than the buffers of a connection that nobody reads.
const FILLED_BYTES: u32 = 3 << 20;

#[derive(Debug, Clone)]
pub(crate) struct Qemu {
    node: Guest,
    /// For the agent, and for its files.
    name: String,
    /// Where it accepts a migration.
    uri: String,
}

impl Qemu {
    /// Starts the guest.
    pub(crate) async fn boot(lab: &VmLab, node: &str, name: &str, volume: &Volume) -> Result<Self> {
        Self::start(lab, node, name, volume, "").await
    }

    async fn start(lab: &VmLab, node: &str, name: &str, volume: &Volume, options: &str) -> Result<Self> {
        let uri = format!("tcp:{}:{MIGRATION_PORT}", lab.address(node)?);
        let qemu = Self { node: lab.guest(node)?, name: name.to_owned(), uri };
        qemu.node.mount_extras().await?;
        qemu.node.sh(&format!("head -c {FILLED_BYTES} {EXTRAS}/qemu-system-x86_64 >/tmp/filling")).await?;
        let command = format!(
            "{} -device loader,file=/tmp/filling,addr=0x100000,force-raw=on -pidfile /tmp/{name}.pid \
             -qmp unix:/tmp/{name}.qmp,server=on,wait=off {options}",
            firmware::command(&volume.target(), &format!("/tmp/{name}.report"))
        );
        qemu.node.spawn(name, &command.split_whitespace().collect::<Vec<_>>()).await?;
        qemu.node
            .eventually("QEMU answers", PROGRESS_MS, async || qemu.ask("query-status", json!({})).await)
            .await?;
        Ok(qemu)
    }

    /// Sends a command to QEMU's monitor, and returns its result.
    async fn ask(&self, command: &str, arguments: Value) -> Result<Value> {
        let relay = self.node.relay(&format!("/tmp/{}.qmp", self.name)).await?;
        firmware::ask(relay.address(), command, arguments).await.with_context(|| self.name.clone())
    }

    /// Everything that the guest has printed in this process.
    pub(crate) async fn report(&self) -> Result<String> {
        // The dot keeps the newline of a complete last line.
        let text = self.node.sh(&format!("echo -n .; cat /tmp/{}.report; echo .", self.name)).await?;
        Ok(text.trim_matches('.').to_owned())
    }

    /// Starts a QEMU on `node` and a migration to it, which stays active until [`Self::finish_migration`].
    pub(crate) async fn begin_migration(
        &self,
        lab: &VmLab,
        node: &str,
        name: &str,
        volume: &Volume,
    ) -> Result<Self> {
        let target = Self::start(lab, node, name, volume, "-incoming defer").await?;
        target.ask("migrate-incoming", json!({ "uri": target.uri })).await?;
        // While the target does not read, the guest runs here with a part of its memory sent.
        target.signal("STOP").await?;
        // With a longer pause allowed, QEMU could stop the guest at once and send everything meanwhile.
        self.ask("migrate-set-parameters", json!({ "downtime-limit": 1 })).await?;
        self.ask("migrate", json!({ "uri": target.uri })).await?;
        self.expect_migration("active").await?;
        Ok(target)
    }

    /// Lets the migration complete, and ends this QEMU.
    pub(crate) async fn finish_migration(&self, target: &Self) -> Result<()> {
        self.expect_migration("active").await?;
        target.signal("CONT").await?;
        self.ask("migrate-set-parameters", json!({ "downtime-limit": 5_000 })).await?;
        self.expect_migration("completed").await?;
        target.expect_migration("completed").await?;
        self.kill().await
    }

    async fn expect_migration(&self, wanted: &str) -> Result<()> {
        let has_status = async || {
            let migration = self.ask("query-migrate", json!({})).await?;
            ensure!(migration["status"] == wanted, "{migration}");
            Ok(())
        };
        self.node.eventually(&format!("the migration is {wanted}"), PROGRESS_MS, has_status).await
    }

    async fn signal(&self, signal: &str) -> Result<()> {
        self.node.sh(&format!("kill -{signal} $(cat /tmp/{}.pid)", self.name)).await.map(drop)
    }

    pub(crate) async fn kill(&self) -> Result<()> {
        self.node.kill(&self.name).await
    }
}
