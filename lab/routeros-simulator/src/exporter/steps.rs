//! The changes of nvmet's configuration, in an order that works.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::{Export, NvmetTarget};

/// The model of the simulator's subsystems, by which it recognises them.
pub(super) const MODEL: &str = "SimulatedRDS";

/// The namespace ID of every export.
const NAMESPACE: &str = "1";

/// Maximum length of a subsystem's serial number, in bytes.
const MAX_SERIAL_BYTES: usize = 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Creates a directory and its parents.
    MakeDirectory(PathBuf),
    Write(PathBuf, String),
    Link {
        at: PathBuf,
        to: PathBuf,
    },
    /// Removes a link, if it exists.
    Unlink(PathBuf),
    /// Removes a directory, if it exists.
    RemoveDirectory(PathBuf),
    /// Removes a directory, if it exists and is empty.
    RemoveIfEmpty(PathBuf),
    /// Writes an attribute, if its directory exists.
    WriteIfThere(PathBuf, String),
}

impl Step {
    pub(super) fn apply(&self) -> io::Result<()> {
        match self {
            Self::MakeDirectory(path) => fs::create_dir_all(path),
            Self::Write(path, value) => fs::write(path, value),
            Self::Link { at, to } => {
                // The kernel creates this directory with the port; in a plain directory tree it may be
                // missing.
                at.parent().map_or(Ok(()), fs::create_dir_all)?;
                symlink(to, at)
            }
            Self::Unlink(path) => ignore_missing(fs::remove_file(path)),
            Self::RemoveDirectory(path) => ignore_missing(fs::remove_dir(path)),
            Self::RemoveIfEmpty(path) => match fs::remove_dir(path) {
                Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
                other => ignore_missing(other),
            },
            Self::WriteIfThere(path, value) => ignore_missing(fs::write(path, value)),
        }
    }
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

pub(super) fn subsystem(configfs: &Path, nqn: &str) -> PathBuf {
    configfs.join("subsystems").join(nqn)
}

/// The nvmet port has the number of the TCP port.
pub(super) fn port(configfs: &Path, port: u16) -> PathBuf {
    configfs.join("ports").join(port.to_string())
}

/// Creates a subsystem with its namespace, without a port yet. The model comes first, because it marks the
/// subsystem as the simulator's.
pub(super) fn make(configfs: &Path, export: &Export) -> Vec<Step> {
    let subsystem = subsystem(configfs, &export.nqn);
    let namespace = subsystem.join("namespaces").join(NAMESPACE);
    let write = |directory: &Path, name: &str, value: String| Step::Write(directory.join(name), value);
    // A host rejects two subsystems whose namespaces have the same UUID, and expects the same UUID when it
    // reconnects.
    let uuid = Uuid::new_v5(&Uuid::NAMESPACE_OID, export.nqn.as_bytes());
    let serial = uuid.simple().to_string().chars().take(MAX_SERIAL_BYTES).collect();
    vec![
        Step::MakeDirectory(subsystem.clone()),
        write(&subsystem, "attr_model", MODEL.to_owned()),
        write(&subsystem, "attr_serial", serial),
        write(&subsystem, "attr_allow_any_host", "1".to_owned()),
        Step::MakeDirectory(namespace.clone()),
        write(&namespace, "device_path", export.file.display().to_string()),
        write(&namespace, "device_uuid", uuid.to_string()),
        write(&namespace, "buffered_io", "1".to_owned()),
        write(&namespace, "enable", "1".to_owned()),
    ]
}

fn port_settings(target: &NvmetTarget, tcp_port: u16) -> [(&'static str, String); 4] {
    let family = if target.listen.is_ipv4() { "ipv4" } else { "ipv6" };
    [
        ("addr_trtype", "tcp".to_owned()),
        ("addr_adrfam", family.to_owned()),
        ("addr_traddr", target.listen.to_string()),
        ("addr_trsvcid", tcp_port.to_string()),
    ]
}

/// Creates or updates a port. It starts to listen with its first subsystem.
pub(super) fn make_port(target: &NvmetTarget, tcp_port: u16) -> Vec<Step> {
    let port = port(&target.configfs, tcp_port);
    let settings = port_settings(target, tcp_port).map(|(name, value)| Step::Write(port.join(name), value));
    std::iter::once(Step::MakeDirectory(port.clone())).chain(settings).collect()
}

/// Whether a port has the settings that [`make_port`] would write.
pub(super) fn has_expected_settings(target: &NvmetTarget, tcp_port: u16) -> bool {
    let port = port(&target.configfs, tcp_port);
    let has =
        |name: &str, value: &str| fs::read_to_string(port.join(name)).is_ok_and(|text| text.trim() == value);
    port_settings(target, tcp_port).iter().all(|(name, value)| has(name, value))
}

/// The link that adds the subsystem of `nqn` to a port.
pub(super) fn link(port: &Path, nqn: &str) -> PathBuf {
    port.join("subsystems").join(nqn)
}

/// Adds a subsystem to its port, so that hosts can connect.
pub(super) fn offer(configfs: &Path, export: &Export) -> Step {
    Step::Link { at: link(&port(configfs, export.port), &export.nqn), to: subsystem(configfs, &export.nqn) }
}

/// Makes the namespace read the size of its file again.
pub(super) fn announce_size(configfs: &Path, nqn: &str) -> Step {
    let namespace = subsystem(configfs, nqn).join("namespaces").join(NAMESPACE);
    Step::Write(namespace.join("revalidate_size"), "1".to_owned())
}

/// Removes a subsystem. Removing the links disconnects the hosts; only then is the namespace disabled, which
/// waits for I/O in flight. In the opposite order, a frozen host would delay it until its keep-alive timeout.
/// Ports without subsystems are removed too.
pub(super) fn withdraw(subsystem: &Path, ports: &[PathBuf], nqn: &str) -> Vec<Step> {
    let namespace = subsystem.join("namespaces").join(NAMESPACE);
    let mut steps: Vec<_> = ports.iter().map(|port| Step::Unlink(link(port, nqn))).collect();
    steps.extend([
        Step::WriteIfThere(namespace.join("enable"), "0".to_owned()),
        Step::RemoveDirectory(namespace),
        Step::RemoveDirectory(subsystem.to_owned()),
    ]);
    steps.extend(ports.iter().cloned().map(Step::RemoveIfEmpty));
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_disconnected_before_the_namespace_is_disabled() {
        let steps = withdraw(Path::new("/c/subsystems/n"), &["/c/ports/1".into(), "/c/ports/2".into()], "n");
        let expected = [
            Step::Unlink("/c/ports/1/subsystems/n".into()),
            Step::Unlink("/c/ports/2/subsystems/n".into()),
            Step::WriteIfThere("/c/subsystems/n/namespaces/1/enable".into(), "0".to_owned()),
            Step::RemoveDirectory("/c/subsystems/n/namespaces/1".into()),
            Step::RemoveDirectory("/c/subsystems/n".into()),
            Step::RemoveIfEmpty("/c/ports/1".into()),
            Step::RemoveIfEmpty("/c/ports/2".into()),
        ];
        assert_eq!(steps, expected);
    }

    #[test]
    fn serial_number_and_uuid_depend_only_on_the_nqn() {
        let of = |nqn: &str| {
            let export = Export { nqn: nqn.to_owned(), port: 4420, file: "/f".into() };
            let steps = make(Path::new("/c"), &export);
            let value = |name: &str| {
                let found = steps.iter().find_map(|step| match step {
                    Step::Write(path, value) if path.ends_with(name) => Some(value.clone()),
                    Step::MakeDirectory(_)
                    | Step::Write(..)
                    | Step::WriteIfThere(..)
                    | Step::Link { .. }
                    | Step::Unlink(_)
                    | Step::RemoveDirectory(_)
                    | Step::RemoveIfEmpty(_) => None,
                });
                found.unwrap()
            };
            (value("attr_serial"), value("device_uuid"))
        };
        assert_eq!(of("nqn.a"), of("nqn.a"));
        let ((serial_a, uuid_a), (serial_b, uuid_b)) = (of("nqn.a"), of("nqn.b"));
        assert!(serial_a != serial_b && uuid_a != uuid_b);
        assert_eq!(serial_a.len(), MAX_SERIAL_BYTES);
    }

    #[test]
    fn the_model_is_written_first_and_the_namespace_enabled_last() {
        let steps = make(Path::new("/c"), &Export { nqn: "n".to_owned(), port: 4420, file: "/f".into() });
        assert_eq!(steps[1], Step::Write("/c/subsystems/n/attr_model".into(), MODEL.to_owned()));
        let last = steps.last().unwrap();
        assert_eq!(*last, Step::Write("/c/subsystems/n/namespaces/1/enable".into(), "1".to_owned()));
    }
}
