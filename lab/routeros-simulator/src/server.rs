//! The SSH server: authenticates clients and runs their commands, with injected faults.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use russh::keys::PublicKey;
use russh::server::{Auth, ChannelOpenHandle, Handle, Msg, PublicKeyOffer, Session, VerifiedPublicKey};
use russh::{Channel, ChannelId, MethodKind, MethodSet, server};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::appliance::Appliance;
use crate::config::{ErrorStream, SimulatorConfig};
use crate::fault::{Fault, Faults};
use crate::log::{LogEntry, entries};
use crate::script::{Script, ScriptFault};
use crate::state_file::StateFile;

/// Buffer size between a client's socket and its SSH session, in bytes.
const PIPE_BYTES: usize = 64 * 1024;
/// The code of standard error in SSH extended data.
const STDERR: u32 = 1;

/// State shared by all connections.
pub(crate) struct Shared {
    pub(crate) config: SimulatorConfig,
    pub(crate) authorized: Vec<PublicKey>,
    pub(crate) started: Instant,
    pub(crate) machine: Mutex<Machine>,
    /// Resumes paused commands.
    pub(crate) resumed: Notify,
    /// Stops the simulator.
    pub(crate) stop: CancellationToken,
}

/// The mutable state. A single lock makes scripts run one after the other.
pub(crate) struct Machine {
    pub(crate) appliance: Appliance,
    pub(crate) state_file: StateFile,
    pub(crate) faults: Faults,
    pub(crate) held: Vec<String>,
    pub(crate) log: Vec<LogEntry>,
    /// Commands received, whether or not they ran.
    pub(crate) commands_seen: u64,
    /// Commands that ran, including delayed ones.
    pub(crate) commands_run: u64,
    pub(crate) connections_seen: u64,
    pub(crate) paused: usize,
    pub(crate) refuses_connections: bool,
    /// Cancelling it drops the open connections.
    pub(crate) connections: CancellationToken,
}

/// The response to a command.
struct Answer {
    output: String,
    error: Option<String>,
}

impl Shared {
    pub(crate) fn machine(&self) -> MutexGuard<'_, Machine> {
        self.machine.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn execute(&self, text: &str, script_fault: ScriptFault) -> Answer {
        let mut script = Script::new(text, script_fault);
        self.advance(&mut script, usize::MAX);
        self.machine().commands_run += 1;
        Answer { output: script.evaluation.output, error: script.evaluation.error }
    }

    /// Runs at most `limit` commands of a script under the lock, and logs and saves their effects.
    fn advance(&self, script: &mut Script, limit: usize) {
        let machine = &mut *self.machine();
        let before = script.evaluation.effects.len();
        script.advance(&mut machine.appliance, &self.config, limit);
        if script.evaluation.effects.len() > before {
            let at_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
            let entries = entries(at_ms, script.evaluation.effects.clone());
            machine.log.extend(entries.into_iter().skip(before));
            if let Err(error) = machine.state_file.save(&mut machine.appliance.contents) {
                tracing::warn!(%error, "simulated appliance cannot save its state");
            }
        }
    }

    /// Runs the first `limit` commands of a script, and the rest after `resume`.
    async fn execute_with_pause(&self, text: &str, limit: usize) -> Answer {
        let mut resumed = std::pin::pin!(self.resumed.notified());
        resumed.as_mut().enable();
        let mut script = Script::new(text, ScriptFault::None);
        self.advance(&mut script, limit);
        self.machine().paused += 1;
        resumed.await;
        self.machine().paused -= 1;
        self.advance(&mut script, usize::MAX);
        self.machine().commands_run += 1;
        Answer { output: script.evaluation.output, error: script.evaluation.error }
    }

    /// Runs the held commands in order. Returns how many.
    pub(crate) fn deliver_held(&self) -> usize {
        let held = std::mem::take(&mut self.machine().held);
        for text in &held {
            let answer = self.execute(text, ScriptFault::None);
            tracing::debug!(error = answer.error, "simulated appliance ran a held command");
        }
        held.len()
    }

    fn latency(&self, text: &str) -> Duration {
        let latencies = &self.config.latencies;
        if text.contains("/disk add") {
            latencies.add
        } else if text.contains("/disk remove") {
            latencies.remove
        } else if text.contains(" set ") {
            latencies.set
        } else {
            latencies.print
        }
    }
}

pub(crate) async fn listen(shared: Arc<Shared>, listener: TcpListener, config: Arc<server::Config>) {
    loop {
        let accepted = tokio::select! {
            () = shared.stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let Ok((socket, _)) = accepted else { continue };
        let (is_refused, disconnect) = {
            let mut machine = shared.machine();
            machine.connections_seen += 1;
            (machine.refuses_connections, machine.connections.child_token())
        };
        if !is_refused {
            tokio::spawn(serve(shared.clone(), socket, config.clone(), disconnect));
        }
    }
}

/// Serves one connection. The SSH session runs on a pipe, so that the socket can be dropped at once.
async fn serve(
    shared: Arc<Shared>,
    mut socket: TcpStream,
    config: Arc<server::Config>,
    disconnect: CancellationToken,
) {
    if let Err(error) = socket.set_nodelay(true) {
        tracing::debug!(%error, "simulated appliance cannot set TCP_NODELAY");
    }
    let (near, mut far) = tokio::io::duplex(PIPE_BYTES);
    let connection = Connection { shared, disconnect: disconnect.clone() };
    let session = async {
        match server::run_stream(config, near, connection).await {
            Ok(session) => session.await,
            Err(error) => Err(error),
        }
    };
    let pump = tokio::io::copy_bidirectional(&mut socket, &mut far);
    tokio::select! {
        () = disconnect.cancelled() => {}
        result = session => tracing::debug!(?result, "simulated appliance: session ended"),
        _ = pump => {}
    }
    // Stops commands of this connection that still hang.
    disconnect.cancel();
}

struct Connection {
    shared: Arc<Shared>,
    disconnect: CancellationToken,
}

impl Connection {
    fn authenticate(&self, key: &PublicKey) -> Auth {
        if self.shared.authorized.iter().any(|known| known.key_data() == key.key_data()) {
            Auth::Accept
        } else {
            Auth::reject()
        }
    }
}

impl server::Handler for Connection {
    type Error = russh::Error;

    async fn auth_publickey_offered(
        &mut self,
        _: &str,
        offer: PublicKeyOffer<'_>,
    ) -> Result<Auth, Self::Error> {
        Ok(self.authenticate(offer.public_key))
    }

    async fn auth_publickey(&mut self, _: &str, key: VerifiedPublicKey<'_>) -> Result<Auth, Self::Error> {
        Ok(self.authenticate(key.public_key))
    }

    async fn channel_open_session(
        &mut self,
        _: Channel<Msg>,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Self::Error> {
        reply.accept().await;
        Ok(())
    }

    async fn exec_request(
        &mut self,
        channel: ChannelId,
        data: &[u8],
        session: &mut Session,
    ) -> Result<(), Self::Error> {
        session.channel_success(channel)?;
        let text = String::from_utf8_lossy(data).into_owned();
        tokio::spawn(answer(self.shared.clone(), self.disconnect.clone(), session.handle(), channel, text));
        Ok(())
    }
}

/// Runs one command, with the fault that applies to it, and sends the response.
async fn answer(
    shared: Arc<Shared>,
    disconnect: CancellationToken,
    handle: Handle,
    channel: ChannelId,
    text: String,
) {
    let fault = {
        let mut machine = shared.machine();
        machine.commands_seen += 1;
        machine.faults.next_for(&text)
    };
    let latency = shared.latency(&text);
    // Even a sleep of zero lasts until the timer's next millisecond.
    if !latency.is_zero() {
        tokio::time::sleep(latency).await;
    }
    let script_fault = match &fault {
        Some(Fault::Hang) => return disconnect.cancelled().await,
        Some(Fault::DropBeforeEffect) => return disconnect.cancel(),
        Some(Fault::DelayDelivery) => {
            shared.machine().held.push(text);
            return disconnect.cancel();
        }
        Some(Fault::HalfDone) => ScriptFault::HalfDone,
        Some(Fault::Fail(message)) => ScriptFault::Fail(message.clone()),
        Some(Fault::Slow(delay)) => {
            tokio::time::sleep(*delay).await;
            ScriptFault::None
        }
        Some(Fault::DropAfterEffect | Fault::Garbage(_) | Fault::DuplicateLater | Fault::PauseAfter(_))
        | None => ScriptFault::None,
    };
    let mut answer = if let Some(Fault::PauseAfter(limit)) = &fault {
        shared.execute_with_pause(&text, *limit).await
    } else {
        shared.execute(&text, script_fault)
    };
    match fault {
        Some(Fault::DropAfterEffect | Fault::HalfDone) => return disconnect.cancel(),
        Some(Fault::DuplicateLater) => shared.machine().held.push(text),
        Some(Fault::Garbage(bytes)) => {
            let status = u32::from(answer.error.take().is_some());
            return send(&handle, channel, bytes, Vec::new(), status).await;
        }
        Some(
            Fault::Hang
            | Fault::DropBeforeEffect
            | Fault::DelayDelivery
            | Fault::Fail(_)
            | Fault::Slow(_)
            | Fault::PauseAfter(_),
        )
        | None => {}
    }
    let (mut stdout, mut stderr, mut status) = (answer.output.into_bytes(), Vec::new(), 0);
    if let Some(message) = answer.error {
        let message = format!("{message}\r\n").into_bytes();
        match shared.config.error_stream {
            ErrorStream::Stdout => stdout.extend(message),
            ErrorStream::Stderr => stderr.extend(message),
        }
        status = shared.config.error_exit_status;
    }
    send(&handle, channel, stdout, stderr, status).await;
}

/// Sends a response. Errors are ignored: the client may have disconnected.
async fn send(handle: &Handle, channel: ChannelId, stdout: Vec<u8>, stderr: Vec<u8>, status: u32) {
    if !stdout.is_empty() {
        let _ = handle.data(channel, stdout).await;
    }
    if !stderr.is_empty() {
        let _ = handle.extended_data(channel, STDERR, stderr).await;
    }
    let _ = handle.exit_status_request(channel, status).await;
    let _ = handle.eof(channel).await;
    let _ = handle.close(channel).await;
}

/// The SSH settings: authentication with public keys only.
pub(crate) fn ssh_config(host_key: russh::keys::PrivateKey) -> server::Config {
    let mut config = server::Config::default();
    config.methods = MethodSet::from([MethodKind::PublicKey].as_slice());
    config.keys = vec![host_key];
    // A simulator needs no protection against guessing.
    config.auth_rejection_time = Duration::from_millis(1);
    config.auth_rejection_time_initial = Some(Duration::ZERO);
    config
}
