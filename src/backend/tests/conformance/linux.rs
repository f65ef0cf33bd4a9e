//! A Linux server: its program in this process, on a directory.

use std::fs::{self, File};
use std::sync::Arc;
use std::time::Duration;

use backend::{Disk, LinuxServer};
use serde_json::{Value, json};
use state_machine::Nqn;
use storage_server::{Pool, ServerConfig};
use tempfile::TempDir;

use super::{Fixture, POOL_BYTES};

/// Maximum number of bytes on their way to the server.
const STREAM_BYTES: usize = 64 * 1024;

const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Server {
    root: TempDir,
    _nvmet: TempDir,
    pool: Arc<Pool>,
}

pub(super) async fn server() -> Server {
    let (root, nvmet) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let config = ServerConfig {
        directory: root.path().to_owned(),
        capacity_bytes: Some(POOL_BYTES),
        simulated_nvmet: Some(nvmet.path().to_owned()),
        ..ServerConfig::default()
    };
    Pool::init(&config).unwrap();
    let pool = Arc::new(Pool::open(config).unwrap());
    pool.restore().unwrap();
    Server { root, _nvmet: nvmet, pool }
}

impl Server {
    fn write_record(&self, name: &str, record: &Value) {
        let file = self.root.path().join(format!(".rds-csi/{name}.json"));
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, record.to_string()).unwrap();
    }

    fn make_file(&self, path: &str, size_bytes: u64) {
        let file = self.root.path().join(path.trim_start_matches('/'));
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        File::create(file).unwrap().set_len(size_bytes).unwrap();
    }
}

impl Fixture for Server {
    type Client = LinuxServer;
    const REPAIRS_DISKS: bool = true;

    fn connect(&self) -> LinuxServer {
        let pool = self.pool.clone();
        let connect = move || {
            let (ours, theirs) = tokio::io::duplex(STREAM_BYTES);
            tokio::spawn(storage_server::serve(pool.clone(), theirs));
            async { Ok(ours) }
        };
        LinuxServer::new(connect, TIMEOUT, TIMEOUT)
    }

    fn plant(&self, disk: Disk) {
        self.make_file(&disk.file_path, disk.size_bytes);
        let volume = disk.volume.clone();
        let prefix = Nqn::parse("nqn.2000-02.com.mikrotik").unwrap();
        let nqn = disk.nqn.clone().unwrap_or_else(|| Nqn::of_volume(&prefix, &volume).unwrap());
        let record = json!({
            "volume": volume, "directory": disk.directory().unwrap(), "size_bytes": disk.size_bytes, "nqn": nqn,
            "nvme_port": disk.nvme_port.unwrap_or(4420),
        });
        self.write_record(&format!("volumes/{volume}"), &record);
        if !disk.exported {
            // An attachment whose export the kernel does not have.
            let export = json!({ "volume": volume, "generation": 1, "nqn": nqn, "node": "a", "host": "nqn.a", "inode": 0 });
            self.write_record(&format!("exports/{volume}/1"), &export);
            self.write_record("hosts/nqn.a", &json!({ "node": "a", "issued_at": 0 }));
        }
    }

    fn plant_file(&self, path: &str, size_bytes: u64) {
        self.make_file(path, size_bytes);
    }
}
