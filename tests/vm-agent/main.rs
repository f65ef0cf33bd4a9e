//! The agent in the guests of the VM tests.
//!
//! - Without arguments, it serves requests of the test over TCP ([`tests::vm::protocol`]). The guest's init
//!   starts it.
//! - `vm-agent write PATH COUNT` and `vm-agent check PATH COUNT` write and check records in the guest.
//! - `vm-agent disk IMAGE KIND` simulates a disk for power cuts, and `vm-agent holding-disk IMAGE` one that holds writes back.
//! - `vm-agent nvme-zero DEVICE MIB` writes by NVMe's ioctl.
//! - `vm-agent hog` takes all of the guest's memory.
//! - `vm-agent ask ADDRESS PROGRAM ARGUMENT...`, on the host, runs a program in the guest with this agent
//!   address.

mod hog;
mod holding_disk;
mod passthrough;
mod processes;
mod records;

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::{env, thread};

use socket2::Socket;
use tests::vm::protocol::{AGENT_PORT, Reply, Request};

use processes::Processes;

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let outcome = match words.as_slice() {
        [] => serve(),
        ["write", path, count] => with_count(count, |count| records::write(&[path], count, records::PAUSE)),
        ["write-slowly", path] => records::write(&[path], u64::MAX, 10 * records::PAUSE),
        ["write-rarely", path] => records::write(&[path], u64::MAX, 40 * records::PAUSE),
        ["write-in-turn", paths @ ..] => records::write(paths, u64::MAX, std::time::Duration::ZERO),
        ["count", path] => records::count(Path::new(path)),
        ["check", path, count] => with_count(count, |count| records::check(Path::new(path), count)),
        ["disk", image, kind] => tests::vm::volatile_disk::serve(image, kind),
        ["hog"] => hog::run(),
        ["holding-disk", image] => holding_disk::serve(image),
        ["nvme-zero", device, mib] => with_count(mib, |mib| passthrough::zero(device, mib)),
        ["ask", address, argv @ ..] => return ask(address, argv),
        _ => Err(io::Error::other(
            "usage: vm-agent [write|check PATH COUNT | write-slowly|write-rarely PATH | write-in-turn PATH... | count PATH | \
             disk IMAGE KIND | holding-disk IMAGE | nvme-zero DEVICE MIB | hog | ask ADDRESS PROGRAM ...]",
        )),
    };
    exit_code(outcome.map(|()| 0))
}

fn exit_code(outcome: io::Result<i32>) -> ExitCode {
    outcome.map_or_else(
        |error| {
            eprintln!("vm-agent: {error}");
            ExitCode::FAILURE
        },
        |status| u8::try_from(status).map_or(ExitCode::FAILURE, ExitCode::from),
    )
}

/// Runs a program in a guest, and returns its exit code.
fn ask(address: &str, argv: &[&str]) -> ExitCode {
    let argv = argv.iter().map(|word| (*word).to_owned()).collect();
    let run = || {
        let mut stream = TcpStream::connect(address)?;
        serde_json::to_writer(&stream, &Request::Run { argv, stdin: String::new() })?;
        stream.write_all(b"\n")?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        match serde_json::from_str(&line)? {
            Reply::Ran { status, stdout, stderr } => {
                print!("{stdout}");
                eprint!("{stderr}");
                Ok(status.unwrap_or(-1))
            }
            other @ (Reply::Done | Reply::Ended(_) | Reply::Failed(_)) => {
                Err(io::Error::other(format!("{other:?}")))
            }
        }
    };
    exit_code(run())
}

fn with_count(text: &str, act: impl FnOnce(u64) -> io::Result<()>) -> io::Result<()> {
    act(text.parse().map_err(|error| io::Error::other(format!("{text}: {error}")))?)
}

fn serve() -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, AGENT_PORT))?;
    let processes = Arc::new(Processes::default());
    for stream in listener.incoming() {
        let processes = processes.clone();
        // A connection error concerns only this request.
        thread::spawn(move || stream.and_then(|stream| answer(&processes, stream)));
    }
    Ok(())
}

fn answer(processes: &Processes, stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream.try_clone()?);
    let mut line = String::new();
    reader.read_line(&mut line)?;
    let reply = match serde_json::from_str(&line).map_err(io::Error::other) {
        Ok(Request::Connect { socket }) => match connect(&socket) {
            Ok(far) => {
                send(&stream, &Reply::Done)?;
                return relay(reader, stream, far);
            }
            Err(error) => Err(io::Error::new(error.kind(), format!("{socket}: {error}"))),
        },
        Ok(Request::Run { argv, stdin }) => processes::run(&argv, &stdin),
        Ok(Request::Spawn { name, argv }) => processes.spawn(&name, &argv).map(|()| Reply::Done),
        Ok(Request::Kill { name, signal }) => processes.kill(&name, signal).map(|()| Reply::Done),
        Ok(Request::Ended { name }) => processes.ended(&name).map(Reply::Ended),
        Err(error) => Err(error),
    };
    send(&stream, &reply.unwrap_or_else(|error| Reply::Failed(error.to_string())))
}

/// `socket` is a path, or an address with a port.
fn connect(socket: &str) -> io::Result<Socket> {
    let Ok(address) = socket.parse::<SocketAddr>() else {
        return UnixStream::connect(socket).map(Socket::from);
    };
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true).map(|()| stream.into())
}

fn send(mut stream: &TcpStream, reply: &Reply) -> io::Result<()> {
    let mut line = serde_json::to_vec(reply)?;
    line.push(b'\n');
    stream.write_all(&line)
}

/// Forwards data in both directions until both ends have closed the connection.
fn relay(mut reader: BufReader<TcpStream>, mut stream: TcpStream, far: Socket) -> io::Result<()> {
    let (mut far_reader, mut far_writer) = (far.try_clone()?, far);
    let up = thread::spawn(move || {
        let copied = io::copy(&mut reader, &mut far_writer);
        far_writer.shutdown(Shutdown::Write).and(copied)
    });
    let down = io::copy(&mut far_reader, &mut stream);
    stream.shutdown(Shutdown::Both).ok();
    up.join().map_err(|_| io::Error::other("the relay panicked"))?.and(down).map(drop)
}
