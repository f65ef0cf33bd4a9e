//! DRBD's commands, and the texts in which it shows its state.

use std::io;

use appliance::pair::{Disk, Link};
use storage_server::pair::{Blocks, DrbdDriver, Files, Item, LocalDisk, Mark};
use types::Incarnation;

use crate::blocks::{BAD_BLOCK_AT, BlockSet, DISK_BYTES};
use crate::cluster::duration_of;
use crate::drbd::{Drbd, Kernel, Metadata};
use crate::machine::{Machine, require};
use crate::writes::Stage;

const MINOR: &str = "4420";

/// After `drbd_seq_show`, without the counters that nothing reads.
fn status_of(drbd: &Drbd) -> String {
    let Kernel { link, disk, peer_disk, is_primary, peer_is_primary, write, sent_kib, .. } = drbd.kernel;
    if link == Link::Off && !drbd.has_disk() && !is_primary {
        return format!("{MINOR}: cs:Unconfigured\n");
    }
    let connection = match link {
        Link::Off => "StandAlone",
        Link::Waiting => "WFConnection",
        Link::Copying if disk == Disk::UpToDate => "SyncSource",
        Link::Copying => "SyncTarget",
        Link::Verifying if is_primary => "VerifyS",
        Link::Verifying => "VerifyT",
        Link::Connected => "Connected",
    };
    let role_of = |is_primary| if is_primary { "Primary" } else { "Secondary" };
    let state_of = |disk| match disk {
        Disk::Unknown => "DUnknown",
        Disk::Failed => "Diskless",
        Disk::Incomplete => "Inconsistent",
        Disk::Consistent => "Consistent",
        Disk::UpToDate => "UpToDate",
    };
    format!(
        "{MINOR}: cs:{connection} ro:{}/{} ds:{}/{} C {}-----\n ns:{sent_kib} lo:{} ap:{} wo:f oos:{}\n",
        role_of(is_primary),
        if link.is_up() { role_of(peer_is_primary) } else { "Unknown" },
        state_of(disk),
        state_of(peer_disk),
        if drbd.is_suspended() { 's' } else { 'r' },
        u8::from(drbd.is_disk_busy()),
        u8::from(write.is_some()) + u8::from(drbd.kernel.has_stuck_flush),
        drbd.facts().differing_bytes / 1024,
    )
}

impl Machine {
    fn run(&self, arguments: &[&str]) -> io::Result<()> {
        match arguments {
            ["new-resource" | "new-minor", ..] => {}
            ["attach", ..] => self.attach()?,
            ["down", _] => self.down()?,
            ["connect", options @ ..] => {
                let kernel = &mut self.server().drbd.kernel;
                require(kernel.incarnation.is_some(), "there is no such resource")?;
                require(kernel.link == Link::Off, "the link is configured")?;
                kernel.link = Link::Waiting;
                kernel.gives_way = options.contains(&"--discard-my-data");
                kernel.sent_kib = 0;
            }
            ["disconnect", _, _, "--force"] => self.disconnect(),
            ["primary", MINOR, options @ ..] => self.promote(options == ["--force"])?,
            ["secondary", MINOR] => self.demote()?,
            ["suspend-io", MINOR] => self.server().drbd.kernel.is_held = true,
            ["resume-io", MINOR] => {
                let world = &mut *self.world();
                let drbd = &mut world.servers[self.at].drbd;
                drbd.resume(&mut world.rng);
                drbd.kernel.is_unattended = false;
            }
            ["detach", MINOR, "--force"] => self.detach(),
            ["invalidate-remote", MINOR] => {
                let drbd = &mut self.server().drbd;
                require(drbd.has_disk(), "there is no disk")?;
                drbd.metadata.bitmap = BlockSet::MAX;
                drbd.kernel.peer_disk = Disk::Incomplete;
            }
            ["verify", MINOR, ..] => require(self.world().begin_drbd_verification(), "there is no link")?,
            _ => panic!("the model lacks `drbdsetup {}`", arguments.join(" ")),
        }
        let mut world = self.world();
        if world.is_link_working() {
            world.exchange_states();
        }
        Ok(())
    }

    fn attach(&self) -> io::Result<()> {
        self.check()?;
        let number = Files::read(self, Item::Incarnation)?;
        let number = String::from_utf8_lossy(&number).parse().map_err(io::Error::other)?;
        let drbd = &mut self.server().drbd;
        require(drbd.kernel.incarnation.is_none(), "the device has a disk")?;
        drbd.attach(Incarnation(number));
        Ok(())
    }

    /// The link ends at once, but a standby's command waits for the writes that it has received.
    fn disconnect(&self) {
        let is_receiving = self.server().drbd.kernel.peer_is_primary;
        self.world().disconnect(self.at);
        if is_receiving {
            self.await_disk();
        }
    }

    fn promote(&self, is_forced: bool) -> io::Result<()> {
        // A connected peer has to agree.
        self.wait_while(|world| world.is_unaware(self.at));
        let is_permitted = self.is_marked(Mark::Permit);
        let world = &mut *self.world();
        let is_promoted = world.servers[self.at].drbd.promote(is_permitted, is_forced, &mut world.rng);
        require(is_promoted, "DRBD refuses the promotion")
    }

    fn demote(&self) -> io::Result<()> {
        require(!self.is_device_in_use(), "the device is held open")?;
        let mut server = self.server();
        server.drbd.kernel.is_primary = false;
        server.drbd.save();
        Ok(())
    }

    fn detach(&self) {
        let mut world = self.world();
        if world.servers[self.at].drbd.is_disk_busy() {
            world.violate("panic", format!("server {} detaches a disk that has a request", self.at));
        }
        world.servers[self.at].drbd.detach();
    }

    fn down(&self) -> io::Result<()> {
        if self.server().drbd.kernel.is_primary {
            self.demote()?;
        }
        self.disconnect();
        self.detach();
        self.server().drbd.kernel = Kernel::default();
        Ok(())
    }
}

impl DrbdDriver for Machine {
    fn status(&self) -> io::Result<String> {
        Ok(status_of(&self.server().drbd))
    }

    /// After `device_oldest_requests_show`, with the node's write, a stuck flush, and the pool's own write.
    fn oldest_requests(&self) -> Option<String> {
        let world = self.world();
        let server = &world.servers[self.at];
        let kernel = &server.drbd.kernel;
        let line = |sectors: u8, since: u64, local: &str| {
            let age_ms = duration_of(world.now - since).as_millis();
            format!("0\t0\t{sectors}\tW\t{age_ms}\tlocal: {local}\n")
        };
        let mut requests = Vec::new();
        if let Some(write) = kernel.write {
            let sectors = if write.stage == Stage::Flushing { 0 } else { 8 };
            let local = if write.stage == Stage::Written { "completed|ok" } else { "pending" };
            requests.push((write.since, line(sectors, write.since, local)));
        }
        // A write that is suspended may be older than the flush, and then hides it.
        if kernel.has_stuck_flush && !(server.drbd.is_suspended() && kernel.write.is_some()) {
            requests.push((0, line(0, kernel.stuck_since, "suspended completed|ok")));
        }
        if let Some(since) = server.probing_since
            && world.holds_writes(self.at)
            && !server.drbd.is_suspended()
        {
            let is_pending = world.is_disk_hung(self.at) || world.is_comparing(self.at);
            requests.push((since, line(8, since, if is_pending { "pending" } else { "completed|ok" })));
        }
        requests.sort();
        let lines: String = requests.into_iter().map(|(_, line)| line).collect();
        Some(format!("v: 0\n\nepoch\tsector\tsize\trw\tstart\tstate\n{lines}"))
    }

    fn mirrored_bytes(&self) -> Option<u64> {
        self.server().drbd.kernel.incarnation.map(|_| DISK_BYTES)
    }

    fn setup(&self, arguments: &[&str]) -> io::Result<()> {
        self.change(&format!("drbdsetup {}", arguments[0]), || self.run(arguments))
    }

    /// The model always has the handler.
    fn install_handler(&self) -> io::Result<()> {
        Ok(())
    }

    fn secret(&self) -> io::Result<String> {
        Ok("secret".to_owned())
    }

    /// The file system fills the disk.
    fn prepare_disk(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }

    fn open_metadata(&self, attach: &dyn Fn(&str, &str) -> io::Result<()>) -> io::Result<()> {
        attach("/dev/vdb", "internal")
    }

    fn remove_metadata(&self) -> io::Result<()> {
        self.change("remove the metadata", || {
            let mut world = self.world();
            world.servers[self.at].drbd.metadata = Metadata::default();
            world.node.lacks_cuts[self.at] = None;
            Ok(())
        })
    }

    /// No disk grows.
    fn fit_to_disk(&self) -> io::Result<()> {
        Ok(())
    }

    fn is_device_in_use(&self) -> bool {
        let server = self.server();
        server.is_repairing || server.is_mounted && !server.is_mounted_past_drbd
    }

    fn write_device(&self, choose: &mut dyn FnMut() -> io::Result<Blocks>) -> io::Result<usize> {
        self.open_device()?;
        self.server().is_repairing = true;
        let written = choose().and_then(|blocks| {
            self.write_file_system()?;
            let mut world = self.world();
            if let Some(content) = blocks.get(&BAD_BLOCK_AT) {
                world.servers.iter_mut().for_each(|it| it.drbd.blocks.has_bad_block = content[0] != 0);
                world.count("block repaired");
            }
            Ok(blocks.len())
        });
        self.server().is_repairing = false;
        written
    }
}
