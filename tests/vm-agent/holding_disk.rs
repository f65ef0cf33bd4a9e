//! A simulated disk without a cache that holds single writes back, while all other requests pass.
//!
//! It holds the first write whose data begins with the line `hold NAME`, and creates the file `/tmp/held-NAME`. Once that file is
//! removed, the write lands, and `/tmp/landed-NAME` appears.
//!
//! A write that begins with the line `slowish` occupies the whole disk for [`SLOW_WRITE`].

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use tests::vm::nbd::{self, Cache, Command, Request};

const BLOCK_BYTES: usize = 4096;
const POLL: Duration = Duration::from_millis(100);
const SLOW_WRITE: Duration = Duration::from_micros(31_250);

/// Serves the disk until this process is killed.
pub(crate) fn serve(image: &str) -> io::Result<()> {
    let image = File::options().read(true).write(true).open(image)?;
    let mut requests = nbd::connect(nbd::DEVICE, image.metadata()?.len(), BLOCK_BYTES, Cache::None)?;
    let replies = Mutex::new(requests.try_clone()?);
    let complete = |mut request: Request| {
        match request.command {
            Command::Read => image.read_exact_at(&mut request.data, request.offset)?,
            Command::Write { .. } => image.write_all_at(&request.data, request.offset)?,
            Command::Flush => {}
        }
        replies.lock().unwrap_or_else(PoisonError::into_inner).write_all(&request.reply())
    };
    let mut held = BTreeSet::new();
    thread::scope(|scope| {
        loop {
            let request = Request::receive(&mut requests)?;
            if request.data.starts_with(b"slowish\n") {
                thread::sleep(SLOW_WRITE);
            }
            match name_of(&request).filter(|name| held.insert(name.clone())) {
                Some(name) => drop(scope.spawn(move || {
                    hold(&name, || complete(request))
                        .inspect_err(|error| eprintln!("cannot hold {name}: {error}"))
                })),
                None => complete(request)?,
            }
        }
    })
}

fn name_of(request: &Request) -> Option<String> {
    let line = request.data.strip_prefix(b"hold ")?.split(|byte| *byte == b'\n').next()?;
    Some(String::from_utf8_lossy(line).into_owned())
}

fn hold(name: &str, land: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let mark = format!("/tmp/held-{name}");
    fs::write(&mark, "")?;
    while Path::new(&mark).exists() {
        thread::sleep(POLL);
    }
    land()?;
    fs::write(format!("/tmp/landed-{name}"), "")
}
