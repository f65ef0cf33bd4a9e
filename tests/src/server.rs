//! The Linux server of a cluster.

use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use backend::Backend;
use lab::dev::{Appliance, Cluster, STORAGE_SERVER};
use rustix::fs::{CWD, Mode, mkfifoat};

/// Another client of the cluster's appliance, with its own connection.
pub fn client(cluster: &Cluster) -> Result<Backend> {
    let mut settings: toml::Table = fs::read_to_string(cluster.config_path("controller-0"))?.parse()?;
    let appliance = settings.remove("appliance").context("the settings have no appliance")?;
    Ok(backend::open(appliance.try_into()?, |_, _| ())?)
}

/// Fails if the cluster's appliance, of either kind, has a volume, an export or a snapshot.
pub async fn expect_empty(cluster: &Cluster, appliance: Appliance) -> Result<()> {
    if appliance == Appliance::RouterOs {
        let left = crate::appliance::Appliance::read(
            &cluster.state_directory(cluster.simulator()).join("state.json"),
        )?;
        ensure!(left.is_empty(), "left on the appliance: {left:?}");
    } else {
        let server = client(cluster)?;
        let left = (server.volumes.list().await?, offered(cluster)?, server.snapshots().await?);
        ensure!(left == Default::default(), "left on the server: {left:?}");
    }
    Ok(())
}

/// Takes the pool's lock: all requests wait until the file is closed.
pub fn lock(pool: &Path) -> Result<File> {
    let file = File::open(pool.join(".rds-csi/fence"))?;
    file.lock()?;
    Ok(file)
}

/// The NQNs that hosts could connect to in the simulated target.
pub fn offered(cluster: &Cluster) -> Result<Vec<String>> {
    let links = fs::read_dir(links(cluster)).into_iter().flatten();
    links.map(|link| Ok(link?.file_name().to_string_lossy().into_owned())).collect()
}

fn links(cluster: &Cluster) -> PathBuf {
    let port = cluster.server_config().listen.port();
    cluster.state_directory(STORAGE_SERVER).join(format!("ports/{port}/subsystems"))
}

/// Simulates a disk that completes no write: the cut of any present export hangs where the kernel would, at disabling its
/// namespace. That attribute is a FIFO without a reader until [`HungDisk::recover`].
#[derive(Debug)]
pub struct HungDisk {
    pool: PathBuf,
    /// Each export's link in the port, and its attribute.
    exports: Vec<(PathBuf, PathBuf)>,
}

impl HungDisk {
    pub fn begin(cluster: &Cluster) -> Result<Self> {
        let pool = cluster.server_config().directory;
        let _lock = lock(&pool)?;
        let mut exports = Vec::new();
        for link in offered(cluster)?.into_iter().map(|nqn| links(cluster).join(nqn)) {
            let attribute = fs::read_link(&link)?.join("namespaces/1/enable");
            fs::remove_file(&attribute)?;
            mkfifoat(CWD, &attribute, Mode::RUSR | Mode::WUSR)?;
            exports.push((link, attribute));
        }
        Ok(Self { pool, exports })
    }

    /// Whether a cut has begun, and hangs.
    pub fn is_in_mid_cut(&self) -> bool {
        self.exports.iter().any(|(link, _)| !link.is_symlink())
    }

    pub fn recover(self) -> Result<()> {
        let attributes = self.exports.iter().map(|(_, attribute)| attribute);
        let open = |attribute| OpenOptions::new().read(true).write(true).open(attribute);
        let _readers: Vec<File> = attributes.clone().map(open).collect::<Result<_, _>>()?;
        let _lock = lock(&self.pool)?;
        for attribute in attributes.filter(|attribute| attribute.exists()) {
            fs::remove_file(attribute)?;
            fs::write(attribute, "1")?;
        }
        Ok(())
    }
}
