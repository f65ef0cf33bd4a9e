//! The SSH connection: a single one, reopened after a failure, with a bounded number of concurrent commands.
//!
//! It is opened on the first command. One caller opens it while the others wait within their own deadlines.
//! After failures it first backs off exponentially with jitter. Key files are read for each new connection;
//! if they are invalid, the last valid keys stay in use. After a command has timed out, its connection gets
//! no new commands. The appliance does not answer keep-alive requests, so every command has a deadline
//! instead.
//!
//! Errors distinguish whether the command may have reached the appliance: [`CommandError::NotSent`] or
//! [`CommandError::Lost`].

mod algorithms;
pub(crate) mod keys;
pub(crate) mod patience;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::RngExt;
use russh::keys::{HashAlg, PrivateKeyWithHashAlg, PublicKey, PublicKeyOrCertificate};
use russh::{Channel, ChannelMsg, client};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};

use crate::config::{Keys, Settings};
use patience::Patience;

/// Pause after the first failed connection attempt, in ms. It doubles with each further failure.
const BACKOFF_FIRST_MS: u64 = 100;
/// Maximum pause between connection attempts, in ms.
const BACKOFF_MAX_MS: u64 = 5_000;
/// Maximum size of a response, in bytes: about 10,000 disks.
const MAX_RESPONSE_BYTES: usize = 8 << 20;
const CHANNEL_TIMED_OUT: &str = "timed out while opening an SSH session";

/// The raw output of a command.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: Vec<u8>,
    pub(crate) exit_status: Option<u32>,
}

/// Why a command has no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CommandError {
    /// The command did not reach the appliance.
    #[error("{0}")]
    NotSent(String),
    /// The command may have reached the appliance, but there was no response.
    #[error("{0}")]
    Lost(String),
}

/// Called after each connection attempt: whether it succeeded and how long it took.
pub(crate) type ConnectObserver = dyn Fn(bool, Duration) + Send + Sync;

/// Runs commands on the appliance.
pub(crate) struct Session {
    settings: Arc<Settings>,
    permits: Semaphore,
    state: Mutex<ConnectionState>,
    login: Patience,
    first_channel: Patience,
    on_connect: Arc<ConnectObserver>,
}

/// The current connection and the state of reconnecting.
struct ConnectionState {
    current: Option<Arc<Connection>>,
    /// The last valid keys.
    keys: Keys,
    failures: u32,
    not_before: Option<Instant>,
}

struct Connection {
    handle: client::Handle<PinnedHost>,
    /// A command on this connection timed out.
    is_suspect: AtomicBool,
}

impl Session {
    pub(crate) fn new(settings: Arc<Settings>, on_connect: Arc<ConnectObserver>) -> Self {
        let permits = Semaphore::new(settings.max_sessions);
        let state =
            ConnectionState { current: None, keys: settings.keys.clone(), failures: 0, not_before: None };
        let [login, first_channel] = [settings.connect_timeout; 2].map(Patience::new);
        Self { settings, permits, state: Mutex::new(state), login, first_channel, on_connect }
    }

    pub(crate) async fn run(&self, script: &str, limit: Duration) -> Result<Answer, CommandError> {
        let deadline = Instant::now() + limit;
        let not_sent = |reason: &str| CommandError::NotSent(reason.to_owned());
        let _permit = timeout_at(deadline, self.permits.acquire())
            .await
            .map_err(|_| not_sent("timed out: all SSH sessions are busy"))?
            .map_err(|_| not_sent("the session pool is closed"))?;
        loop {
            let (connection, is_new) = timeout_at(deadline, self.connection())
                .await
                .map_err(|_| not_sent("timed out while waiting for a connection"))?
                .map_err(CommandError::NotSent)?;
            let channel = match connection.open_channel(deadline).await {
                Ok(channel) => channel,
                // The existing connection had failed. Nothing was sent, so a new connection is safe.
                Err(_) if !is_new && Instant::now() < deadline => continue,
                Err(reason) => return Err(CommandError::NotSent(reason)),
            };
            return connection.exec(channel, script, deadline).await;
        }
    }

    /// Starts a program that keeps running. Each one gets a new connection: the last one ended because something failed.
    pub(crate) async fn start(&self, command: &str) -> Result<Channel<client::Msg>, String> {
        self.state.lock().await.current = None;
        let (connection, _) = self.connection().await?;
        let channel = self.first_channel.wait_for(connection.handle.channel_open_session()).await;
        let channel = channel.ok_or(CHANNEL_TIMED_OUT)?.map_err(|error| error.to_string())?;
        channel.exec(true, command).await.map_err(|error| error.to_string())?;
        Ok(channel)
    }

    /// Returns a usable connection, and whether it was opened just now.
    async fn connection(&self) -> Result<(Arc<Connection>, bool), String> {
        let mut state = self.state.lock().await;
        if let Some(connection) = state.current.as_ref().filter(|connection| connection.is_usable()) {
            return Ok((connection.clone(), false));
        }
        state.current = None;
        if let Some(not_before) = state.not_before {
            tokio::time::sleep_until(not_before).await;
        }
        self.login.pause().await;
        self.first_channel.pause().await;
        // Set before the attempt, because the caller's deadline may cancel it at any time.
        state.not_before = Some(Instant::now() + backoff(state.failures));
        state.failures = state.failures.saturating_add(1);
        let address = format!("{}:{}", self.settings.address, self.settings.port);
        let begun = Instant::now();
        self.read_keys(&mut state.keys).await;
        let opened = self.open(state.keys.clone()).await;
        (self.on_connect)(opened.is_ok(), begun.elapsed());
        match opened {
            Ok(handle) => {
                tracing::info!(address, "connected to the server");
                let connection = Arc::new(Connection { handle, is_suspect: AtomicBool::new(false) });
                state.current = Some(connection.clone());
                (state.failures, state.not_before) = (0, None);
                Ok((connection, true))
            }
            Err(reason) => {
                tracing::warn!(address, reason, failures = state.failures, "cannot connect to the server");
                Err(format!("cannot connect to {address}: {reason}"))
            }
        }
    }

    /// Reads the key files again; keeps the old `keys` if they are invalid.
    async fn read_keys(&self, keys: &mut Keys) {
        let source = self.settings.key_source.clone();
        match tokio::task::spawn_blocking(move || source.read()).await {
            Ok(Ok(read)) => *keys = read,
            Ok(Err(error)) => tracing::warn!(%error, "cannot read the SSH keys; using the previous ones"),
            Err(error) => tracing::warn!(%error, "cannot read the SSH keys; using the previous ones"),
        }
    }

    async fn open(&self, keys: Keys) -> Result<client::Handle<PinnedHost>, String> {
        let settings = &self.settings;
        let socket =
            timeout(settings.connect_timeout, TcpStream::connect((settings.address.as_str(), settings.port)))
                .await;
        let socket = socket.map_err(|_| "timed out")?.map_err(|e| e.to_string())?;
        self.login.wait_for(self.log_in(socket, keys)).await.ok_or("timed out while logging in")?
    }

    async fn log_in(&self, socket: TcpStream, keys: Keys) -> Result<client::Handle<PinnedHost>, String> {
        let settings = &self.settings;
        socket.set_nodelay(true).map_err(|e| e.to_string())?;
        let mut ssh = client::Config::default();
        ssh.preferred = algorithms::offered(&keys.hosts);
        ssh.nodelay = true;
        let host = PinnedHost { keys: keys.hosts };
        let mut handle =
            client::connect_stream(Arc::new(ssh), socket, host).await.map_err(|e| e.to_string())?;
        for key in keys.rotated.into_iter().chain([keys.private]) {
            let outcome =
                handle.authenticate_publickey(settings.user.clone(), PrivateKeyWithHashAlg::new(key, None));
            if outcome.await.map_err(|e| e.to_string())?.success() {
                return Ok(handle);
            }
        }
        Err(format!("the server rejected the SSH key of user {}", settings.user))
    }
}

impl Connection {
    fn is_usable(&self) -> bool {
        !self.handle.is_closed() && !self.is_suspect.load(Ordering::Relaxed)
    }

    async fn open_channel(&self, deadline: Instant) -> Result<Channel<client::Msg>, String> {
        let opened = timeout_at(deadline, self.handle.channel_open_session()).await;
        opened
            .map_err(|_| CHANNEL_TIMED_OUT.to_owned())
            .and_then(|result| result.map_err(|e| e.to_string()))
            .inspect_err(|_| self.is_suspect.store(true, Ordering::Relaxed))
    }

    /// Runs `script` on `channel`. From here on the command may take effect, whatever the result is.
    async fn exec(
        &self,
        channel: Channel<client::Msg>,
        script: &str,
        deadline: Instant,
    ) -> Result<Answer, CommandError> {
        match timeout_at(deadline, collect(channel, script)).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(reason)) => Err(CommandError::Lost(reason)),
            Err(_) => {
                self.is_suspect.store(true, Ordering::Relaxed);
                Err(CommandError::Lost("timed out while waiting for the response".to_owned()))
            }
        }
    }
}

/// Sends the command and reads the whole response.
async fn collect(mut channel: Channel<client::Msg>, script: &str) -> Result<Answer, String> {
    channel.exec(true, script).await.map_err(|error| error.to_string())?;
    let mut answer = Answer::default();
    let mut has_ended = false;
    while let Some(message) = channel.wait().await {
        if let ChannelMsg::Data { data } = &message {
            answer.stdout.extend_from_slice(data);
        } else if let ChannelMsg::ExtendedData { data, .. } = &message {
            answer.stderr.extend_from_slice(data);
        } else if let ChannelMsg::ExitStatus { exit_status } = message {
            answer.exit_status = Some(exit_status);
        } else if matches!(message, ChannelMsg::Failure) {
            return Err("the server refused to run the command".to_owned());
        } else if matches!(message, ChannelMsg::Eof | ChannelMsg::Close) {
            has_ended = true;
        }
        if answer.stdout.len() + answer.stderr.len() > MAX_RESPONSE_BYTES {
            return Err(format!("the response is longer than {MAX_RESPONSE_BYTES} bytes"));
        }
    }
    // If the channel was not closed, the connection dropped.
    if has_ended {
        Ok(answer)
    } else {
        Err("the connection dropped before the response was complete".to_owned())
    }
}

/// The pause after `failures` failed attempts: doubles up to a maximum; the upper half is random.
fn backoff(failures: u32) -> Duration {
    let full_ms =
        BACKOFF_FIRST_MS.saturating_mul(1_u64.checked_shl(failures).unwrap_or(u64::MAX)).min(BACKOFF_MAX_MS);
    Duration::from_millis(rand::rng().random_range(full_ms / 2..=full_ms))
}

/// Accepts only the configured host keys.
struct PinnedHost {
    keys: Arc<[PublicKey]>,
}

/// Why an SSH connection could not be made.
#[derive(Debug, thiserror::Error)]
enum SshError {
    #[error(
        "the server presented the host key {presented}, expected {expected}. If its key has changed, put \
         the new one into the Secret; it is read for the next connection"
    )]
    HostKey { presented: String, expected: String },
    #[error(transparent)]
    Ssh(#[from] russh::Error),
}

impl client::Handler for PinnedHost {
    type Error = SshError;

    async fn check_server_key(&mut self, presented: &PublicKeyOrCertificate) -> Result<bool, Self::Error> {
        let known = &self.keys;
        if let PublicKeyOrCertificate::PublicKey { key, .. } = presented
            && known.iter().any(|known| known.key_data() == key.key_data())
        {
            return Ok(true);
        }
        let expected: Vec<_> = known.iter().map(fingerprint).collect();
        Err(SshError::HostKey {
            presented: fingerprint(&presented.public_key()),
            expected: expected.join(" or "),
        })
    }
}

fn fingerprint(key: &PublicKey) -> String {
    format!("{} {}", key.algorithm(), key.fingerprint(HashAlg::Sha256))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_maximum() {
        for failures in 0..100 {
            let full_ms = 100_u128.checked_shl(failures).unwrap_or(u128::MAX).min(5_000);
            let pause_ms = backoff(failures).as_millis();
            assert!(pause_ms >= full_ms.min(5_000) / 2 && pause_ms <= 5_000, "{failures}: {pause_ms}");
        }
    }
}
