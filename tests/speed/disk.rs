//! The modelled SSD: requests take 100 µs in parallel, share 2 GB/s, and a flush or a write with FUA takes 1 ms. All of that
//! is slowed down, so that the disk is the limit and not the emulated processor.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::process::setpriority_process;
use tests::vm::nbd::{self, Cache, Command, Request};

use crate::guest::sh;

const SIZE_BYTES: u64 = 16 << 30;
const LATENCY: Duration = Duration::from_micros(100);
const FLUSH: Duration = Duration::from_millis(1);
const BYTES_PER_NS: u64 = 2;
/// A real disk does not wait for the processor.
const NICENESS: i32 = -20;

/// A message for the kernel, and when it is due.
type Reply = (Instant, Vec<u8>);

pub(crate) struct Disk {
    /// The second one is a disk of its own, for the standby of a pair.
    images: [File; 2],
    slowdown: u32,
    /// 0 between the measurements.
    present_slowdown: AtomicU32,
    written_bytes: AtomicU64,
}

impl Disk {
    pub(crate) fn start(cache: Cache, slowdown: u32) -> Result<Arc<Self>> {
        let images = [tempfile::tempfile()?, tempfile::tempfile()?];
        let disk = Arc::new(Self { images, slowdown, present_slowdown: 0.into(), written_bytes: 0.into() });
        disk.erase()?;
        for index in 0..disk.images.len() {
            let socket = nbd::connect(&format!("/dev/nbd{index}"), SIZE_BYTES, 512, cache)?;
            let ((sender, replies), served, for_replies) =
                (mpsc::channel(), disk.clone(), socket.try_clone()?);
            thread::spawn(move || {
                eprintln!("the disk has failed: {:?}", served.serve(index, socket, &sender))
            });
            thread::spawn(move || reply_in_time(for_replies, &replies));
            sh(&format!(
                "cd /sys/block/nbd{index}; until [ $(cat size) != 0 ]; do usleep 1000; done
                echo none >queue/scheduler; echo 1024 >queue/max_sectors_kb"
            ))?;
        }
        Ok(disk)
    }

    pub(crate) fn erase(&self) -> io::Result<()> {
        self.images.iter().try_for_each(|image| image.set_len(0).and_then(|()| image.set_len(SIZE_BYTES)))
    }

    /// Runs `work` with the disk's latencies. Also returns how many bytes the disk got.
    pub(crate) fn timed<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(T, u64)> {
        rustix::fs::sync();
        // Lets the kernel finish what the preparation has left. In the guest's own time, that costs nothing.
        thread::sleep(Duration::from_secs(1));
        self.written_bytes.store(0, Relaxed);
        self.present_slowdown.store(self.slowdown, Relaxed);
        let result = work();
        self.present_slowdown.store(0, Relaxed);
        Ok((result?, self.written_bytes.load(Relaxed)))
    }

    fn serve(&self, index: usize, mut socket: UnixStream, replies: &Sender<Reply>) -> Result<()> {
        setpriority_process(None, NICENESS)?;
        let mut bus_is_free = Instant::now();
        loop {
            let mut request = Request::receive(&mut socket)?;
            let (now, bytes, slowdown) =
                (Instant::now(), request.data.len() as u64, self.present_slowdown.load(Relaxed));
            bus_is_free = bus_is_free.max(now) + Duration::from_nanos(bytes / BYTES_PER_NS) * slowdown;
            let due = match request.command {
                Command::Read => {
                    self.images[index].read_exact_at(&mut request.data, request.offset)?;
                    bus_is_free + LATENCY * slowdown
                }
                Command::Write { has_fua } => {
                    self.images[index].write_all_at(&request.data, request.offset)?;
                    self.written_bytes.fetch_add(if index == 0 { bytes } else { 0 }, Relaxed);
                    bus_is_free + if has_fua { FLUSH } else { LATENCY } * slowdown
                }
                Command::Flush => now + FLUSH * slowdown,
            };
            replies.send((due, request.reply()))?;
        }
    }
}

fn reply_in_time(mut socket: UnixStream, replies: &Receiver<Reply>) -> io::Result<()> {
    setpriority_process(None, NICENESS)?;
    let mut waiting: BTreeMap<Instant, Vec<u8>> = BTreeMap::new();
    loop {
        let next = waiting.keys().next().map(|due| due.saturating_duration_since(Instant::now()));
        match replies.recv_timeout(next.unwrap_or(Duration::MAX)) {
            Ok((due, message)) => waiting.entry(due).or_default().extend_from_slice(&message),
            Err(RecvTimeoutError::Timeout) => {
                socket.write_all(&waiting.pop_first().map(|(_, due)| due).unwrap_or_default())?
            }
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
    }
}
