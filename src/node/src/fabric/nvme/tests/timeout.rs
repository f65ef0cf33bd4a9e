use super::*;

const NONE: &str = "2000000000";
const PATH: &str = "sys/class/nvme/nvme3/nvme1c3n1";

impl Fixture {
    fn timeout_ms(&self, device: &str) -> String {
        fs::read_to_string(self.machine.path(&format!("{device}/queue/io_timeout")))
            .unwrap()
            .trim()
            .to_owned()
    }

    /// As an earlier plugin has left the volume.
    fn add_multipath_connection(&self) {
        add_controller(&self.machine, "nvme3", &nqn(), HOST, "live");
        add_subsystem(&self.machine, "nvme-subsys1", &nqn());
        add_head(&self.machine, "nvme-subsys1", ("nvme3", "nvme1c3n1"), "nvme1n1", "259:5");
    }
}

#[tokio::test]
async fn a_connect_removes_the_timeout_even_if_another_setting_fails() {
    let (fixture, device) = (Fixture::new(), "sys/class/nvme/nvme0/nvme0n1");
    fixture.fabric.connect(&connect()).await.unwrap();
    assert_eq!(fixture.timeout_ms(device), NONE);
    fixture.machine.write(&format!("{device}/queue/io_timeout"), DEFAULT_TIMEOUT_MS);
    fixture.machine.write(&format!("{device}/queue/max_sectors_kb"), "unreadable");
    fixture.fabric.connect(&connect()).await.unwrap();
    assert_eq!(fixture.timeout_ms(device), NONE);
}

#[tokio::test]
async fn the_hidden_path_of_an_existing_connection_loses_its_timeout() {
    let fixture = Fixture::new();
    fixture.add_multipath_connection();
    add_controller(&fixture.machine, "nvme4", "nqn.2014-08.org.example:other-program", HOST, "live");
    add_plain_device(&fixture.machine, "nvme4", "nvme4n1", "259:6");
    fixture.fabric.restore_queue_settings().await;
    assert_eq!(fixture.timeout_ms(PATH), NONE);
    assert_eq!(fixture.timeout_ms("sys/class/nvme/nvme4/nvme4n1"), DEFAULT_TIMEOUT_MS.trim());
}

#[tokio::test]
async fn a_connect_waits_for_a_tuning_that_began_before_its_device_existed() {
    let fixture = Fixture::new();
    let earlier = fixture.fabric.tuning.begin(volume()).unwrap();
    let (request, device) = (connect(), "sys/class/nvme/nvme0/nvme0n1");
    let end_earlier = async {
        while !matches!(fixture.fabric.find(&volume()).await, Ok(Observed::Known(_))) {
            sleep(Duration::from_millis(POLL_MS)).await;
        }
        // The longer this is, the surer the connect has found the mark. The test passes with any time below 5 s.
        sleep(SHORT).await;
        drop(earlier);
    };
    let (connected, ()) = tokio::join!(fixture.fabric.connect(&request), end_earlier);
    connected.unwrap();
    assert_eq!(fixture.timeout_ms(device), NONE);
}

#[tokio::test]
async fn a_connection_with_commands_in_flight_is_deleted_only_once_it_is_lost() {
    let mut fixture = Fixture::new();
    fixture.fabric.timeouts.disconnect = SHORT;
    fixture.add_multipath_connection();
    fixture.fabric.restore_queue_settings().await;
    fixture.machine.write(&format!("{PATH}/inflight"), "       0        1\n");
    let error = fixture.fabric.disconnect(&volume()).await.unwrap_err().to_string();
    assert!(error.contains("has not completed all of its commands"), "{error}");
    assert_eq!((fixture.triggered().len(), fixture.timeout_ms(PATH).as_str()), (0, NONE));

    fixture.fabric.timeouts.disconnect = TEST_TIMEOUT;
    fixture.set_state("nvme3", "connecting");
    fixture.fabric.disconnect(&volume()).await.unwrap();
}

#[tokio::test]
async fn an_idle_connection_gets_its_timeout_back_before_it_is_deleted() {
    let mut fixture = Fixture::new();
    fixture.fabric.timeouts.disconnect = SHORT;
    fixture.add_multipath_connection();
    fixture.fabric.restore_queue_settings().await;
    fixture.kernel.deletions.lock().unwrap().push_back(Deletion::Hangs);
    fixture.fabric.disconnect(&volume()).await.unwrap_err();
    assert_eq!(fixture.timeout_ms(PATH), DEFAULT_TIMEOUT_MS.trim());
}

#[tokio::test]
async fn a_connection_has_a_timeout_only_while_its_export_has_the_barrier() {
    let fixture = Fixture::new();
    fixture.add_multipath_connection();
    for (id, timeout_ms) in [("16383", NONE), ("16384", "100000"), ("unreadable", NONE)] {
        fixture.machine.write("sys/class/nvme/nvme3/cntlid", id);
        fixture.fabric.restore_queue_settings().await;
        assert_eq!(fixture.timeout_ms(PATH), timeout_ms, "{id}");
    }
}
