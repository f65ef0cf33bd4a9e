//! Readiness probes for the cluster's processes, like kubelet's.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::timeout;

use crate::http;

const PROBE_TIMEOUT_MS: u64 = 1_000;

#[derive(Debug, Clone)]
pub(crate) enum Probe {
    /// The process accepts TCP connections.
    Tcp(SocketAddr),
    /// `GET /readyz` returns 200.
    Http(SocketAddr),
    /// A login gets the greeting of a pool's service.
    Login { program: PathBuf, settings: PathBuf },
}

impl Probe {
    /// Probes once; the error is the reason why the process is not ready.
    pub(crate) async fn run(&self) -> anyhow::Result<()> {
        let probe = async {
            match self {
                Self::Tcp(address) => {
                    TcpStream::connect(*address).await.context("the process does not accept connections")?;
                    Ok(())
                }
                Self::Http(address) => get_readyz(*address).await,
                Self::Login { program, settings } => log_in(program, settings).await,
            }
        };
        timeout(Duration::from_millis(PROBE_TIMEOUT_MS), probe).await.context("the probe timed out")?
    }
}

async fn log_in(program: &Path, settings: &Path) -> anyhow::Result<()> {
    let mut command = Command::new(program);
    command.args(["storage-server", "login", "--config"]).arg(settings).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut login = command.spawn().with_context(|| format!("cannot start {}", program.display()))?;
    let output = login.stdout.take().context("the login has no output")?;
    let greeting = BufReader::new(output).lines().next_line().await?;
    ensure!(greeting.is_some(), "the login exited without a greeting");
    Ok(())
}

async fn get_readyz(address: SocketAddr) -> anyhow::Result<()> {
    let answer = http::get(&address.to_string(), "/readyz").await?;
    if answer.status == 200 {
        return Ok(());
    }
    bail!("/readyz returned {}: {}", answer.status, answer.text().trim())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    async fn serve_once(response: &'static str) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let _ = stream.read(&mut request).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
        });
        address
    }

    #[tokio::test]
    async fn only_200_is_ready() {
        let ready = serve_once("HTTP/1.1 200 OK\r\n\r\nready\n").await;
        Probe::Http(ready).run().await.unwrap();
        let not_ready = serve_once("HTTP/1.1 503 Service Unavailable\r\n\r\nno leader is known\n").await;
        let error = Probe::Http(not_ready).run().await.unwrap_err();
        assert!(error.to_string().contains("no leader is known"), "{error}");
    }
}
