//! Starts the program on the server, and turns its standard streams into a connection.

use std::io;
use std::pin::Pin;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use appliance::{GREETING, Remedy, SERVE_COMMAND, Site};
use russh::ChannelMsg;
use tokio::io::{
    AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Join, duplex, join,
};
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::config::Settings;
use crate::ssh::Session;
use crate::ssh::patience::Patience;

/// Maximum number of bytes between the SSH channel and their reader.
const PIPE_BYTES: usize = 64 << 10;
/// Maximum length of a line of the server in a message, in bytes.
const MAX_LINE_BYTES: u64 = 2_000;
/// How long to wait for the explanation of a program that ended without a greeting.
const ERROR_WAIT: Duration = Duration::from_secs(1);

type Starting = Pin<Box<dyn Future<Output = io::Result<Join<Output, Input>>> + Send>>;
type Output = BufReader<Box<dyn AsyncRead + Send + Unpin>>;
type Input = Box<dyn AsyncWrite + Send + Unpin>;

/// The standard streams of a started program. It exits when they are dropped.
struct Program {
    stdin: Input,
    stdout: Output,
    stderr: Output,
}

fn output(stream: impl AsyncRead + Send + Unpin + 'static) -> Output {
    BufReader::new(Box::new(stream))
}

/// Returns a function that starts the program, by SSH unless there is a `command`, and waits for its greeting.
pub(super) fn starter(
    command: Vec<String>,
    settings: Arc<Settings>,
    on_connect: impl Fn(bool, Duration) + Send + Sync + 'static,
    logins: watch::Sender<()>,
) -> impl Fn() -> Starting + Clone + Send + 'static {
    let greeting = Arc::new(Patience::new(settings.connect_timeout));
    // The command is the same on a pair.
    let site = Site::of_login(&settings.user, false);
    let session = Arc::new(Session::new(settings, Arc::new(on_connect)));
    move || {
        let (command, session, logins, site, greeting) =
            (command.clone(), session.clone(), logins.clone(), site.clone(), greeting.clone());
        Box::pin(async move {
            greeting.pause().await;
            let program = match command.split_first() {
                Some((program, arguments)) => Program::start_here(program, arguments)?,
                None => Program::start_by_ssh(&session).await?,
            };
            let connected = greeting.wait_for(program.connect(logins, &site)).await;
            connected.ok_or_else(|| io::Error::other("the storage server did not start in time"))?
        })
    }
}

impl Program {
    fn start_here(program: &str, arguments: &[String]) -> io::Result<Self> {
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child =
            command.spawn().map_err(|error| io::Error::other(format!("cannot start {program}: {error}")))?;
        let (Some(stdin), Some(stdout), Some(stderr)) = (child.stdin, child.stdout, child.stderr) else {
            return Err(io::ErrorKind::BrokenPipe.into());
        };
        Ok(Self { stdin: Box::new(stdin), stdout: output(stdout), stderr: output(stderr) })
    }

    async fn start_by_ssh(session: &Session) -> io::Result<Self> {
        let (mut messages, channel) = session.start(SERVE_COMMAND).await.map_err(io::Error::other)?.split();
        let (stdin, mut from_stdin) = duplex(PIPE_BYTES);
        let (stdout, mut to_stdout) = duplex(PIPE_BYTES);
        let (stderr, mut to_stderr) = duplex(PIPE_BYTES);
        tokio::spawn(async move {
            let receive = async {
                while let Some(message) = messages.wait().await {
                    if let ChannelMsg::Data { data } = &message {
                        to_stdout.write_all(data).await?;
                    } else if let ChannelMsg::ExtendedData { data, .. } = &message {
                        to_stderr.write_all(data).await?;
                    }
                }
                io::Result::Ok(())
            };
            // The other end of a pipe notices either end.
            tokio::select! {
                _ = receive => {}
                _ = channel.data(&mut from_stdin) => {}
            }
            let _ = channel.close().await;
        });
        Ok(Self { stdin: Box::new(stdin), stdout: output(stdout), stderr: output(stderr) })
    }

    /// Waits for the greeting. From then on, the program's log goes to this one's. `logins` changes now and at the
    /// program's end.
    async fn connect(self, logins: watch::Sender<()>, site: &Site) -> io::Result<Join<Output, Input>> {
        let Self { stdin, mut stdout, mut stderr } = self;
        let problem = match read_line(&mut stdout).await? {
            Some(line) if line == GREETING => {
                logins.send_replace(());
                tokio::spawn(async move {
                    while let Ok(Some(line)) = read_line(&mut stderr).await {
                        tracing::warn!(line, "storage server log");
                    }
                    logins.send_replace(());
                });
                return Ok(join(stdout, stdin));
            }
            Some(line) => format!(
                "the server printed {line:?} instead of {GREETING:?}; install the same version of rds-csi there as in the \
                 cluster, and check appliance.kind"
            ),
            None => {
                let mut printed = Vec::new();
                let _ = timeout(ERROR_WAIT, stderr.take(MAX_LINE_BYTES).read_to_end(&mut printed)).await;
                explain_exit(&String::from_utf8_lossy(&printed), site)
            }
        };
        Err(io::Error::other(problem))
    }
}

fn explain_exit(printed: &str, site: &Site) -> String {
    let printed = printed.split_whitespace().collect::<Vec<_>>().join(" ");
    format!(
        "the storage server did not start; run {} there (if that command is unknown, rds-csi on the server is too old). Its \
         output: {printed}",
        site.command(Remedy::Check)
    )
}

/// `None` at the end of the stream.
async fn read_line(stream: &mut Output) -> io::Result<Option<String>> {
    let mut line = Vec::new();
    let bytes = stream.take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await?;
    Ok((bytes > 0).then(|| String::from_utf8_lossy(&line).trim().to_owned()))
}
