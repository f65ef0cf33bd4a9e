use super::*;

/// The limit that the node sets, in KiB.
const LIMIT_KB: &str = "1024";

impl Fixture {
    fn transfer_kb(&self, device: &str) -> String {
        let file = format!("sys/class/{device}/queue/max_sectors_kb");
        fs::read_to_string(self.machine.path(&file)).unwrap().trim().to_owned()
    }

    fn set_transfer_kb(&self, device: &str, kb: &str) {
        self.machine.write(&format!("sys/class/{device}/queue/max_sectors_kb"), kb);
    }
}

#[tokio::test]
async fn connect_lowers_the_transfer_limit_and_never_raises_it() {
    let fixture = Fixture::new();
    fixture.fabric.connect(&connect()).await.unwrap();
    assert_eq!(fixture.transfer_kb("nvme/nvme0/nvme0n1"), LIMIT_KB);
    fixture.set_transfer_kb("nvme/nvme0/nvme0n1", "512\n");
    fixture.fabric.connect(&connect()).await.unwrap();
    assert_eq!(fixture.transfer_kb("nvme/nvme0/nvme0n1"), "512");
}

#[tokio::test]
async fn with_multipath_the_paths_are_limited_too() {
    let fixture = Fixture::new();
    add_controller(&fixture.machine, "nvme3", &nqn(), HOST, "live");
    add_subsystem(&fixture.machine, "nvme-subsys1", &nqn());
    add_head(&fixture.machine, "nvme-subsys1", ("nvme3", "nvme1c3n1"), "nvme1n1", "259:5");
    // Another host NQN and another subsystem.
    let other = format!("{PREFIX}pvc-2");
    add_controller(&fixture.machine, "nvme4", &other, OTHER_HOST, "live");
    add_subsystem(&fixture.machine, "nvme-subsys2", &other);
    add_head(&fixture.machine, "nvme-subsys2", ("nvme4", "nvme2c4n1"), "nvme2n1", "259:6");
    fixture.fabric.connect(&connect()).await.unwrap();
    fixture.fabric.restore_queue_settings().await;
    let devices = ["nvme/nvme3/nvme1c3n1", "nvme-subsystem/nvme-subsys1/nvme1n1"];
    assert_eq!(devices.map(|device| fixture.transfer_kb(device)), [LIMIT_KB; 2]);
    let others = ["nvme/nvme4/nvme2c4n1", "nvme-subsystem/nvme-subsys2/nvme2n1"];
    assert_eq!(others.map(|device| fixture.transfer_kb(device)), [DEFAULT_TRANSFER_KB.trim(); 2]);
}

#[tokio::test]
async fn the_transfer_limit_is_restored_after_a_reset() {
    let fixture = Fixture::new();
    let found = fixture.fabric.connect(&connect()).await.unwrap();
    fixture.set_transfer_kb("nvme/nvme0/nvme0n1", "1280\n");
    fixture.fabric.rescan(&found, 0).await.unwrap();
    assert_eq!(fixture.transfer_kb("nvme/nvme0/nvme0n1"), LIMIT_KB, "after a rescan");

    // While the path is lost, the kernel could wait for commands that hang.
    fixture.set_transfer_kb("nvme/nvme0/nvme0n1", "1280\n");
    fixture.set_state("nvme0", "connecting");
    fixture.fabric.restore_queue_settings().await;
    fixture.fabric.connect(&connect()).await.unwrap();
    assert_eq!(fixture.transfer_kb("nvme/nvme0/nvme0n1"), "1280");
    fixture.set_state("nvme0", "live");
    fixture.fabric.restore_queue_settings().await;
    assert_eq!(fixture.transfer_kb("nvme/nvme0/nvme0n1"), LIMIT_KB, "after a reconnect");
}

#[tokio::test]
async fn flushes_are_dropped_only_if_the_export_says_that_it_needs_none() {
    let (fixture, cache) = (Fixture::new(), "sys/class/nvme/nvme0/nvme0n1/queue/write_cache");
    fixture.fabric.connect(&connect()).await.unwrap();
    fixture.machine.write(cache, "write back");
    for (firmware, expected) in
        [(None, "write back"), (Some("6.12.57\n"), "write back"), (Some("durable \n"), "write through")]
    {
        if let Some(firmware) = firmware {
            fixture.machine.write("sys/class/nvme/nvme0/firmware_rev", firmware);
        }
        fixture.fabric.restore_queue_settings().await;
        assert_eq!(fs::read_to_string(fixture.machine.path(cache)).unwrap(), expected, "{firmware:?}");
    }
}
