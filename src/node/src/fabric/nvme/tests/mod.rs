//! Tests of the NVMe fabric, with a simulated machine and kernel.

mod connecting;
mod disconnecting;
mod finding;
mod new_primary;
mod queues;
mod timeout;
mod zeroing;

use std::fs;
use testkit::wait_for;

use rustix::io::Errno;
use types::HostAddress;

use super::simulated::*;
use super::*;
use crate::in_use::simulated::{SimulatedBlockDevices, SimulatedMachine};

/// Timeout of everything that a test expects to happen.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout that a test expects to expire.
const SHORT: Duration = Duration::from_millis(60);

struct Fixture {
    machine: Arc<SimulatedMachine>,
    kernel: Arc<SimulatedKernel>,
    blocks: Arc<SimulatedBlockDevices>,
    fabric: NvmeFabric,
}

impl Fixture {
    fn new() -> Self {
        Self::with(Timeouts {
            connect: TEST_TIMEOUT,
            device: SHORT,
            disconnect: TEST_TIMEOUT,
            grow: SHORT,
            step_down: TEST_TIMEOUT,
        })
    }

    fn with(timeouts: Timeouts) -> Self {
        let machine = Arc::new(SimulatedMachine::new());
        let kernel = Arc::new(SimulatedKernel::new(machine.clone()));
        let blocks = Arc::new(SimulatedBlockDevices::default());
        let settings = NvmeSettings {
            coverage: Coverage::Complete,
            prefix: Nqn::parse(PREFIX.trim_end_matches(':')).unwrap(),
            host_nqn: Nqn::parse(HOST).unwrap(),
            host_id: Uuid::from_u128(7),
            roots: machine.roots(),
        };
        let fabric = NvmeFabric::with_kernel(settings, kernel.clone(), blocks.clone(), timeouts);
        Self { machine, kernel, blocks, fabric }
    }

    fn script(&self, outcomes: impl IntoIterator<Item = Outcome>) {
        self.kernel.outcomes.lock().unwrap().extend(outcomes);
    }

    fn connects(&self) -> usize {
        self.kernel.connects.lock().unwrap().len()
    }

    fn triggered(&self) -> Vec<String> {
        self.kernel.triggered.lock().unwrap().clone()
    }

    async fn found(&self) -> Observed {
        self.fabric.find(&volume()).await.unwrap()
    }

    /// Asserts that the state is unknown, for a reason that contains `word`.
    #[track_caller]
    fn assert_unknown(&self, found: Result<Observed, FabricError>, word: &str) {
        match found {
            Err(FabricError::Unknown { reason, .. }) => assert!(reason.contains(word), "{reason}"),
            other => panic!("{other:?}"),
        }
    }

    fn set_state(&self, controller: &str, state: &str) {
        self.machine.write(&format!("sys/class/nvme/{controller}/state"), &format!("{state}\n"));
    }

    fn remove(&self, name: &str) {
        fs::remove_file(self.machine.path(name)).unwrap();
    }
}

fn volume() -> VolumeId {
    VolumeId::parse("pvc-1").unwrap()
}

fn nqn() -> String {
    format!("{PREFIX}pvc-1")
}

fn connect() -> Connect {
    Connect {
        volume: volume(),
        nqn: Nqn::parse(&nqn()).unwrap(),
        address: HostAddress::parse("10.0.0.1").unwrap(),
        port: 4420,
        volume_path: None,
        key: None,
        host_secret: None,
        ctrl_loss_tmo_seconds: None,
        reconnect_delay_seconds: None,
        keep_alive_tmo_seconds: None,
        fast_io_fail_tmo_seconds: None,
        nr_io_queues: None,
        is_read_only: false,
        appliance: Default::default(),
    }
}

fn device(machine: &SimulatedMachine, name: &str, minor: u32) -> Device {
    Device {
        volume: volume(),
        id: DeviceId::Number { major: 259, minor },
        path: machine.path(&format!("dev/{name}")),
        size_bytes: 1 << 20,
    }
}

fn without_device(state: &str) -> Observed {
    Observed::WithoutDevice(state.to_owned())
}
