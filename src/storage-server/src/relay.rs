//! A controller's login. It only carries bytes between its standard streams and the [service](crate::Owner), so it needs no
//! privilege.

use std::io;
use std::time::Duration;

use appliance::GREETING;
use tokio::io::{
    AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, copy, split,
};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep};

use crate::owner::Door;

const POLL: Duration = Duration::from_millis(50);
const MAX_LINE_BYTES: u64 = 2_000;

/// Keeps trying for `patience`, as the service may be restarting.
pub async fn connect(door: &Door, patience: Duration) -> io::Result<UnixStream> {
    let deadline = Instant::now() + patience;
    let attempt = async || {
        let (_directory, path) = door.short_path()?;
        UnixStream::connect(path).await
    };
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(POLL).await,
            connected => return connected,
        }
    }
}

/// Returns when either side has closed. Fails with the service's reason if that does not greet.
pub async fn relay(service: UnixStream, mut login: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    let (mut service, mut line) = (BufReader::new(service), String::new());
    (&mut service).take(MAX_LINE_BYTES).read_line(&mut line).await?;
    match line.trim_end() {
        GREETING => login.write_all(line.as_bytes()).await?,
        "" => {
            return Err(io::Error::other(
                "the pool's service has closed the connection; it admits only the pool's user",
            ));
        }
        reason => return Err(io::Error::other(reason.to_owned())),
    }
    login.flush().await?;
    carry(service, login).await
}

pub(crate) async fn carry(
    one: impl AsyncRead + AsyncWrite,
    other: impl AsyncRead + AsyncWrite,
) -> io::Result<()> {
    let ((mut from_one, mut to_one), (mut from_other, mut to_other)) = (split(one), split(other));
    tokio::select! {
        copied = copy(&mut from_one, &mut to_other) => copied.map(drop),
        copied = copy(&mut from_other, &mut to_one) => copied.map(drop),
    }
}
