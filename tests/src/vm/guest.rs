//! A running machine, controlled through its agent.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::protocol::{LOG_DIRECTORY, Reply, Request};
use crate::requests::eventually_within;

/// Timeout of requests that do not run a program of unknown duration.
const REQUEST_MS: u64 = 20_000;

/// Default timeout of a program: ten times its duration on a host.
const RUN_MS: u64 = 90_000;

/// The result of a program.
#[derive(Debug, Clone)]
pub struct Output {
    /// The exit status; none if a signal ended the program.
    pub status: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// Client for a machine's agent.
#[derive(Debug, Clone)]
pub struct Guest {
    name: String,
    agent: SocketAddr,
}

impl Guest {
    /// The guest whose agent listens at `agent` on the host.
    pub fn new(name: &str, agent: SocketAddr) -> Self {
        Self { name: name.to_owned(), agent }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// The agent's address on the host.
    pub fn agent(&self) -> SocketAddr {
        self.agent
    }

    async fn send(&self, request: &Request, limit: Duration) -> Result<Reply> {
        let exchange = async {
            let (_, reply) = exchange(self.agent, request).await?;
            anyhow::Ok(reply)
        };
        let reply = timeout(limit, exchange)
            .await
            .with_context(|| format!("{}: no answer in {} ms to {request:?}", self.name, limit.as_millis()))?
            .with_context(|| format!("{}: {request:?}", self.name))?;
        match reply {
            Reply::Failed(why) => bail!("{}: {request:?}: {why}", self.name),
            Reply::Ran { .. } | Reply::Done | Reply::Ended(_) => Ok(reply),
        }
    }

    /// Runs a program, and returns its result whatever its exit status.
    pub async fn try_run(&self, argv: &[&str], stdin: &str, limit: Duration) -> Result<Output> {
        let request = Request::Run { argv: owned(argv), stdin: stdin.to_owned() };
        match self.send(&request, limit).await? {
            Reply::Ran { status, stdout, stderr } => Ok(Output { status, stdout, stderr }),
            other @ (Reply::Done | Reply::Ended(_) | Reply::Failed(_)) => {
                bail!("{}: unexpected answer to a request to run a program: {other:?}", self.name)
            }
        }
    }

    /// Runs a program that must succeed, and returns its standard output.
    pub async fn run(&self, argv: &[&str]) -> Result<String> {
        let output = self.try_run(argv, "", Duration::from_millis(RUN_MS)).await?;
        ensure!(
            output.status == Some(0),
            "{}: {argv:?} exited with {:?}: {}{}",
            self.name,
            output.status,
            output.stdout,
            output.stderr
        );
        Ok(output.stdout.trim().to_owned())
    }

    /// Runs a script whose commands must all succeed, and returns its standard output.
    pub async fn sh(&self, script: &str) -> Result<String> {
        self.run(&["sh", "-euc", script]).await
    }

    /// Writes a file, and creates its parent directories.
    pub async fn write(&self, path: &str, text: &str) -> Result<()> {
        let script = r#"mkdir -p "${0%/*}" && cat >"$0""#;
        let output =
            self.try_run(&["sh", "-euc", script, path], text, Duration::from_millis(REQUEST_MS)).await?;
        ensure!(output.status == Some(0), "{}: cannot write {path}: {}", self.name, output.stderr);
        Ok(())
    }

    /// Starts a program in the background.
    pub async fn spawn(&self, name: &str, argv: &[&str]) -> Result<()> {
        let request = Request::Spawn { name: name.to_owned(), argv: owned(argv) };
        self.send(&request, Duration::from_millis(REQUEST_MS)).await.map(drop)
    }

    /// Sends SIGKILL to a background program, and waits until it has exited.
    pub async fn kill(&self, name: &str) -> Result<()> {
        self.end(name, Signal::KILL).await.map(drop)
    }

    /// The same with SIGTERM. Returns how it ended.
    pub async fn terminate(&self, name: &str) -> Result<String> {
        self.end(name, Signal::TERM).await
    }

    async fn end(&self, name: &str, signal: Signal) -> Result<String> {
        let request = Request::Kill { name: name.to_owned(), signal: signal.as_raw() };
        self.send(&request, Duration::from_millis(REQUEST_MS)).await?;
        self.wait_for_end(name).await
    }

    /// How a background program ended; none if it is running.
    pub async fn ended(&self, name: &str) -> Result<Option<String>> {
        match self.send(&Request::Ended { name: name.to_owned() }, Duration::from_millis(REQUEST_MS)).await? {
            Reply::Ended(how) => Ok(how),
            other @ (Reply::Ran { .. } | Reply::Done | Reply::Failed(_)) => {
                bail!("{}: unexpected answer to a request for the state of {name}: {other:?}", self.name)
            }
        }
    }

    /// Waits until a background program has ended, and returns how it ended.
    pub async fn wait_for_end(&self, name: &str) -> Result<String> {
        self.eventually(&format!("{name} ends"), RUN_MS, async || {
            self.ended(name).await?.context("it is still running")
        })
        .await
    }

    /// The output of all background programs.
    pub async fn logs(&self) -> Result<String> {
        let argv = ["sh", "-euc", &format!("cat {LOG_DIRECTORY}/*.log")];
        let output = self.try_run(&argv, "", Duration::from_millis(REQUEST_MS)).await?;
        ensure!(output.status == Some(0), "{}: cannot read the logs: {}", self.name, output.stderr);
        Ok(output.stdout)
    }

    /// The output of a background program.
    pub async fn log(&self, name: &str) -> Result<String> {
        self.run(&["cat", &format!("{LOG_DIRECTORY}/{name}.log")]).await
    }

    /// Retries `check` until it succeeds. After the time limit, returns its last error.
    pub async fn eventually<T>(
        &self,
        what: &str,
        limit_ms: u64,
        check: impl AsyncFnMut() -> Result<T>,
    ) -> Result<T> {
        eventually_within(limit_ms, &format!("{}: {what}", self.name), check).await
    }

    /// Waits until the agent answers.
    pub async fn wait_until_up(&self, limit_ms: u64) -> Result<()> {
        self.eventually("the agent responds", limit_ms, async || {
            let request = Request::Run { argv: owned(&["true"]), stdin: String::new() };
            // The emulator accepts connections before the guest does, so a short timeout is needed.
            self.send(&request, Duration::from_millis(REQUEST_MS / 10)).await.map(drop)
        })
        .await
    }

    /// Forwards a new address on the host to a Unix socket of the guest.
    pub async fn relay(&self, socket: &str) -> Result<Relay> {
        self.relay_at(([127, 0, 0, 1], 0).into(), socket).await
    }

    /// The same at this address of the host. `socket` may also be an address that the guest reaches.
    pub(super) async fn relay_at(&self, address: SocketAddr, socket: &str) -> Result<Relay> {
        let listener = TcpListener::bind(address).await.context("cannot create a relay")?;
        let address = listener.local_addr().context("cannot create a relay")?;
        let request = Request::Connect { socket: socket.to_owned() };
        let agent = self.agent;
        let task = tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                tokio::spawn(forward(near, agent, request.clone()));
            }
        });
        Ok(Relay { address, task })
    }
}

/// An address on the host that is forwarded to a Unix socket of a guest, until it is dropped.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    task: JoinHandle<()>,
}

impl Relay {
    /// The address on the host.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Forwards one connection. If the socket cannot be reached, the connection is closed.
async fn forward(mut near: TcpStream, agent: SocketAddr, request: Request) {
    if let Ok((mut far, Reply::Done)) = exchange(agent, &request).await {
        // Either end may close the connection.
        let _ = copy_bidirectional(&mut near, &mut far).await;
    }
}

/// Sends a request, and returns the answer and the connection.
async fn exchange(agent: SocketAddr, request: &Request) -> Result<(TcpStream, Reply)> {
    let mut stream = TcpStream::connect(agent).await?;
    stream.set_nodelay(true)?;
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    stream.write_all(&line).await?;
    let answer = match request {
        // The data after the answer belongs to the forwarded connection, so a buffered reader must not be
        // used.
        Request::Connect { .. } => read_line(&mut stream).await?,
        Request::Run { .. } | Request::Spawn { .. } | Request::Kill { .. } | Request::Ended { .. } => {
            let mut answer = Vec::new();
            BufReader::new(&mut stream).read_until(b'\n', &mut answer).await?;
            answer
        }
    };
    ensure!(!answer.is_empty(), "the agent closed the connection");
    Ok((stream, serde_json::from_slice(&answer)?))
}

async fn read_line(stream: &mut TcpStream) -> Result<Vec<u8>> {
    let mut line = Vec::new();
    while line.last() != Some(&b'\n') {
        line.push(stream.read_u8().await?);
    }
    Ok(line)
}

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}
