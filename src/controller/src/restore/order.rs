//! The order of `kubectl rds recover-ledger` or `recover-cluster`: a file with a name, out of a ConfigMap that only those commands
//! write (`docs/design.md`, One command for a lost ledger).
//!
//! A replica that starts with an order sets its ledger aside, once for each name. While the file exists, the replica answers no
//! request of Kubernetes, and removes no orphan.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tonic::Status;

const POLL: Duration = Duration::from_millis(500);
const MAX_NAME_BYTES: usize = 100;

/// The order that holds this replica's requests back. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Hold(Arc<Mutex<Option<String>>>);

impl Hold {
    pub fn set(&self, order: Option<String>) {
        let before = std::mem::replace(&mut *self.0.lock(), order.clone());
        match order {
            _ if before == order => {}
            Some(order) => tracing::warn!(order, "holding Kubernetes' requests back for a recovery"),
            None => tracing::warn!("the recovery has ended; answering Kubernetes again"),
        }
    }

    pub(crate) fn order(&self) -> Option<String> {
        self.0.lock().clone()
    }

    /// Why nothing is done. An order's name begins with its command.
    pub(crate) fn reason(&self) -> Option<String> {
        let order = self.order()?;
        let command = order.split('.').next().unwrap_or_default();
        Some(format!("`kubectl rds {command}` has not ended; if it was interrupted, repeat it"))
    }

    pub(crate) fn check(&self) -> Result<(), Status> {
        self.reason().map_or(Ok(()), |why| Err(Status::unavailable(why)))
    }

    /// Never returns. A file that cannot be read changes nothing.
    pub(crate) async fn follow(self, path: PathBuf) {
        loop {
            tasks::sleep(POLL).await;
            if let Ok(order) = read(&path) {
                self.set(order);
            }
        }
    }
}

fn read(path: &Path) -> io::Result<Option<String>> {
    let name = match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text?.trim().to_owned(),
    };
    // It becomes the name of a directory.
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
    if !name.starts_with("recover-") || name.len() > MAX_NAME_BYTES || !name.bytes().all(is_allowed) {
        return Err(io::Error::other(
            "it has no order of `kubectl rds`; delete the ConfigMap that it comes from",
        ));
    }
    Ok(Some(name))
}

/// Call it before the replica starts. Returns the order, if there is one.
pub(crate) fn obey(path: &Path, data_dir: &Path) -> Result<Option<String>, String> {
    let Some(order) = read(path).map_err(|error| format!("{}: {error}", path.display()))? else {
        return Ok(None);
    };
    if replica::set_aside(data_dir, &order).map_err(|error| error.to_string())? {
        tracing::warn!(order, "moved the ledger to the directory set-aside, and starting without one");
    }
    Ok(Some(order))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_ledger_is_set_aside_once_for_each_order_and_never_without_one() {
        let directory = tempfile::tempdir().unwrap();
        let (path, data) = (directory.path().join("order"), directory.path().join("data"));
        let identity = data.join("identity");
        fs::create_dir(&data).unwrap();
        fs::write(&identity, "old").unwrap();
        assert_eq!(obey(&path, &data), Ok(None));
        for wrong in ["", "recover-ledger/../..", "true"] {
            fs::write(&path, wrong).unwrap();
            assert!(obey(&path, &data).is_err() && identity.exists(), "{wrong}");
        }

        fs::write(&path, "recover-ledger.1\n").unwrap();
        assert_eq!(obey(&path, &data).unwrap().as_deref(), Some("recover-ledger.1"));
        assert!(!identity.exists());
        fs::write(&identity, "new").unwrap();
        obey(&path, &data).unwrap();
        assert_eq!(fs::read(&identity).unwrap(), b"new");
        assert_eq!(fs::read(data.join("set-aside/recover-ledger.1/identity")).unwrap(), b"old");
    }
}
