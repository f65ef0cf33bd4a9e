//! Releases the volumes when the host shuts down without a drain.
//!
//! systemd stops the network, but not the containers. Their volumes would then wait for the server, until systemd's time limits end.
//! So the plugin starts a second process, the *guard*, which has systemd put it into a scope that stops before the network. At that
//! scope's SIGTERM, the guard asks systemd whether the whole system is stopping. Only then does it end the pods, and release.
//!
//! The guard outlives the plugin's container, for as long as the node has volumes and no newer guard is named in a file.
//!
//! - `pods`: ends the pods that use volumes
//! - `release`: writes out, unmounts and disconnects

mod pods;
mod release;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use linux::tool::{ToolError, ToolOutput};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, getppid, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{PROGRAM_LIMIT, ROOT, run_on_host, success};
use crate::config::{NodeConfig, Settings};
use crate::fabric::Fabric;
use crate::kubelet::pod_processes::{CGROUPS, pods_in};
use crate::mounts::Mounts;

/// The guard is the plugin's own command line with this flag.
const FLAG: &str = "--guard-shutdown";
/// Before its name, in the guard's only line of output. Any other line says why it has failed.
const READY: &str = "ready ";
const POLL: Duration = Duration::from_secs(5);
const SHORT_POLL: Duration = Duration::from_millis(100);
/// What systemd allows for writing out and disconnecting, after the pods' time.
const RELEASE_LIMIT: Duration = Duration::from_secs(120);
/// The units that are known to run kubelet stop first, with a drain that may precede them. kubelet would start the pods again.
const KUBELETS: [&str; 8] = [
    "kubelet.service",
    "k3s.service",
    "k3s-agent.service",
    "rke2-server.service",
    "rke2-agent.service",
    "k0sworker.service",
    "k0scontroller.service",
    "snap.microk8s.daemon-kubelite.service",
];
/// A plugin that has run for this long without a guard is of a release that has none.
const SUCCESSOR_LIMIT: Duration = Duration::from_secs(600);
/// systemd's SIGTERM for the scope can also hit the program that asks it.
const STATE_ATTEMPTS: usize = 5;
/// `nsenter` has not found the program.
const NOT_FOUND: i32 = 127;

/// The plugin's handle of its guard. Dropping it leaves the guard running.
pub(super) struct Guard(Child);

impl Guard {
    pub(super) async fn start() -> Result<Self, String> {
        let spawn = || {
            // The container's log ends before the guard has anything to say.
            let log =
                File::options().write(true).open("/dev/kmsg").map_or_else(|_| Stdio::null(), Stdio::from);
            let mut command = Command::new(std::env::current_exe()?);
            command.args(std::env::args_os().skip(1)).arg(FLAG).process_group(0);
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn()
        };
        let mut child = spawn().map_err(|error: io::Error| error.to_string())?;
        let mut lines = BufReader::new(child.stdout.take().ok_or("it has no output")?).lines();
        let line = timeout(3 * PROGRAM_LIMIT, lines.next_line()).await.ok().and_then(Result::ok).flatten();
        let line =
            line.unwrap_or_else(|| "the guard's process did not answer; see the kernel's log".to_owned());
        let Some(scope) = line.strip_prefix(READY) else {
            // It has ended, or hangs.
            let _ = child.kill().await;
            return Err(line);
        };
        tracing::info!(scope, "volumes are released before the host's network stops");
        Ok(Self(child))
    }

    pub(super) fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }
}

/// Ends the guard of an earlier plugin.
pub(super) fn dismiss(file: &Path) {
    if file.exists()
        && let Err(error) = fs::write(file, "")
    {
        tracing::warn!(file = %file.display(), %error, "cannot end the earlier guard of the shutdown");
    }
}

/// A systemd outside this PID namespace would take the guard's number for another process.
pub(super) fn has_systemd() -> bool {
    fs::read_to_string("/proc/1/comm").is_ok_and(|name| name.trim_end() == "systemd")
        && Path::new(ROOT).join("run/systemd/system").is_dir()
}

/// The guard's whole life.
pub(crate) async fn guard(
    config: &NodeConfig,
    settings: &Settings,
    fabric: &dyn Fabric,
    mounts: &dyn Mounts,
) -> io::Result<()> {
    let (plugin, mut terminate) = (getppid(), signal(SignalKind::terminate())?);
    let (file, scope) = (settings.guard_file(), format!("rds-csi-shutdown-{}.scope", std::process::id()));
    let grace = Duration::from_secs(config.host.shutdown_seconds.into());
    let entered = enter(&scope, grace + RELEASE_LIMIT).await;
    if let Err(why) = entered.and_then(|()| fs::write(&file, &scope).map_err(|error| error.to_string())) {
        return writeln!(io::stdout(), "{why}");
    }
    // A plugin that has ended meanwhile does not read it.
    let _ = writeln!(io::stdout(), "{READY}{scope}");

    let is_replaced = || fs::read_to_string(&file).is_ok_and(|newest| newest != scope);
    let (mut was_idle, mut unlocked_at) = (false, Instant::now());
    while timeout(POLL, terminate.recv()).await.is_err() {
        let is_orphan = getppid() != plugin;
        let is_idle = is_orphan && fabric.connections().await.is_ok_and(|all| all.volumes.is_empty());
        if !is_orphan || !has_plugin(settings) {
            unlocked_at = Instant::now();
        }
        if is_replaced() || (is_idle && was_idle) || unlocked_at.elapsed() > SUCCESSOR_LIMIT {
            return Ok(());
        }
        was_idle = is_idle;
    }
    if is_replaced() {
        return Ok(());
    }
    let state = system_state().await;
    if state != "stopping" {
        tracing::warn!(state, "rds-csi releases no volume, as the system is not known to be stopping");
        return Ok(());
    }
    let ending = pods::end_users(fabric, &config.kubelet_directory, grace);
    let (_lock, ()) =
        tokio::join!(stop_plugin(plugin.filter(|pid| getppid() == Some(*pid)), settings), ending);
    release::all(fabric, mounts).await;
    Ok(())
}

fn has_plugin(settings: &Settings) -> bool {
    File::open(settings.lock_file())
        .is_ok_and(|file| flock(file, FlockOperation::NonBlockingLockShared).is_err())
}

/// Empty if systemd does not say.
async fn system_state() -> String {
    for _ in 0..STATE_ATTEMPTS {
        match systemd("systemctl", &["is-system-running"]).await {
            Ok(output) if !["", "unknown"].contains(&output.stdout.trim()) => {
                return output.stdout.trim().to_owned();
            }
            Ok(_) | Err(_) => sleep(SHORT_POLL).await,
        }
    }
    String::new()
}

/// Moves this process into a new scope.
async fn enter(scope: &str, stop_limit: Duration) -> Result<(), String> {
    let (pid, microseconds) = (std::process::id(), stop_limit.as_micros());
    let call = format!(
        "call org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager StartTransientUnit \
         ssa(sv)a(sa(sv)) {scope} fail 5 PIDs au 1 {pid} TimeoutStopUSec t {microseconds} CollectMode s inactive-or-failed \
         After as 4 network.target network-online.target remote-fs.target local-fs.target Before as {} {} 0",
        KUBELETS.len(),
        KUBELETS.join(" ")
    );
    success(systemd("busctl", &Vec::from_iter(call.split(' '))).await)?;
    let until = Instant::now() + PROGRAM_LIMIT;
    while !fs::read_to_string("/proc/self/cgroup").is_ok_and(|cgroups| cgroups.contains(scope)) {
        if Instant::now() >= until {
            return Err(format!("systemd has not started {scope}"));
        }
        sleep(SHORT_POLL).await;
    }
    leave_container(pid)
}

/// With cgroup v1, systemd moves a process only in some hierarchies. In the others, it would prevent the container's removal.
fn leave_container(pid: u32) -> Result<(), String> {
    let own = || fs::read_to_string("/proc/self/cgroup").map_err(|error| error.to_string());
    for line in own()?.lines().filter(|line| pods_in(line).next().is_some()) {
        let hierarchy = line.split(':').nth(1).unwrap_or_default().trim_start_matches("name=");
        // The result shows below.
        let _ = fs::write(Path::new(CGROUPS).join(hierarchy).join("cgroup.procs"), pid.to_string());
    }
    pods_in(&own()?)
        .next()
        .map_or(Ok(()), |_| Err("the guard cannot leave its container's cgroups; use cgroup v2".to_owned()))
}

/// Runs one of systemd's programs. Where they are not in the usual directories, they are near systemd itself.
async fn systemd(program: &str, arguments: &[&str]) -> Result<ToolOutput, ToolError> {
    let output = run_on_host(Path::new(program), arguments).await?;
    let own = fs::read_link("/proc/1/exe").unwrap_or_default();
    match own.ancestors().nth(3).filter(|_| output.code == Some(NOT_FOUND)) {
        Some(prefix) => run_on_host(&prefix.join("bin").join(program), arguments).await,
        None => Ok(output),
    }
}

/// The plugin would connect the volumes again. Returns its lock, which keeps a restarted one waiting.
async fn stop_plugin(plugin: Option<Pid>, settings: &Settings) -> Option<File> {
    if let Some(plugin) = plugin {
        // It may be ending already.
        let _ = kill_process(plugin, Signal::TERM);
    }
    let never = CancellationToken::new();
    timeout(settings.drain_limit + POLL, crate::run::lock(settings, &never)).await.ok()?.ok()?
}
