//! Why a tool or a kernel call on a device or a mounted path has failed.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::tool::ToolError;

#[derive(Debug, Error)]
pub enum DeviceError {
    #[error(transparent)]
    Tool(#[from] ToolError),
    #[error("cannot {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    /// The device is in exclusive use, so its content may be about to change.
    #[error(
        "{} is in exclusive use, for example by a formatting or checking tool that still runs; retry when that \
         has ended",
        path.display()
    )]
    Held { path: PathBuf },
    /// The file system did not respond in time, as happens when its device is lost.
    #[error("{} did not answer within {limit_ms} ms; check that the server is reachable", path.display())]
    TimedOut { path: PathBuf, limit_ms: u64 },
}

impl DeviceError {
    pub fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_path_buf(), source }
    }
}
