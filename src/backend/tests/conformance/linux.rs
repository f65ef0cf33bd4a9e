//! A Linux server: its program in this process, on a directory.

use std::fs::{self, File};
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use backend::{Disk, LinuxServer};
use storage_server::{Pool, ServerConfig};
use tempfile::TempDir;

use super::POOL_BYTES;
use super::suite::{Fixture, records_of};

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
    fn make_file(&self, path: &str) -> File {
        let file = self.root.path().join(path.trim_start_matches('/'));
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        File::create(file).unwrap()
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
        self.plant_file(&disk.file_path, disk.size_bytes);
        for (path, record) in records_of(&disk) {
            self.make_file(&path).write_all(record.as_bytes()).unwrap();
        }
    }

    fn plant_file(&self, path: &str, size_bytes: u64) {
        self.make_file(path).set_len(size_bytes).unwrap();
    }
}
