//! The format of a backup: lines of text. First the format's name and version, then a header, the ledger's
//! pieces as JSON, and the SHA-256 of all previous lines.

use std::collections::BTreeMap;

use futures::StreamExt;
use futures::stream;
use proto::operator::v1::FilePart;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use state_machine::{
    ApplianceName, Command, Entry, NAMED_VERSION, NamedPiece, PoolId, ReleasedPiece, State, truncate,
};
use tonic::Status;

use super::{BackupStream, Recovery};

/// The first line. A later version of the format needs another number, and must still read this one.
const FORMAT: &str = "rds-csi backup 1";

/// With snapshots or clones, which an older program would drop without notice.
const FORMAT_WITH_COPIES: &str = "rds-csi backup 2";
/// With named fields, if a piece has something that the releases' layout lacks.
const FORMAT_WITH_NAMES: &str = "rds-csi backup 3";
/// The beginning of the last line.
const CHECKSUM_PREFIX: &str = "sha256 ";
/// Size of a part in the response.
const PART_BYTES: usize = 64 << 10;
/// Length of a SHA-256 in hexadecimal, to calculate the size of a log entry.
const SHA256_HEX_BYTES: usize = 64;
/// A piece fits into a log entry. As JSON it has names, and up to 6 bytes for each byte of its texts.
const MAX_LINE_BYTES: usize = 16 * storage::MAX_ENTRY_BYTES as usize;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) cluster_id: String,
    /// The pool of the default appliance. 0.2.0 neither writes nor reads it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pool_id: Option<PoolId>,
    /// Those of the others.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) pools: BTreeMap<ApplianceName, PoolId>,
    pub(super) ledger_time_ms: u64,
    /// The number of lines with pieces.
    pub(super) pieces: u64,
    pub(super) volumes: u64,
}

impl Header {
    pub(super) fn pool_of(&self, name: &ApplianceName) -> Option<&PoolId> {
        if name.is_default() { self.pool_id.as_ref() } else { self.pools.get(name) }
    }
}

/// A backup whose checksum is correct.
#[derive(Debug)]
pub(super) struct Backup<'a> {
    pub(super) header: Header,
    /// One on each line. They are parsed when they are used, one at a time.
    pieces: &'a str,
    is_named: bool,
    /// In hexadecimal. Identifies the backup in the restore commands.
    pub(super) sha256: String,
}

impl Recovery {
    pub(crate) fn backup(&self, state: State) -> Result<BackupStream, Status> {
        if let Some(why) = state.unfinished_import() {
            return Err(Status::failed_precondition(why.to_string()));
        }
        let file = encode(&state, self.cluster_id()).map_err(Status::internal)?;
        let parts: Vec<_> =
            file.into_bytes().chunks(PART_BYTES).map(|data| Ok(FilePart { data: data.to_vec() })).collect();
        Ok(stream::iter(parts).boxed())
    }
}

pub(super) fn encode(state: &State, cluster_id: String) -> Result<String, String> {
    let pieces = state.pieces(fits);
    if let Some(piece) = pieces.iter().find(|piece| !fits(piece)) {
        return Err(format!(
            "cannot back up {:?}: too large for a log entry",
            Vec::from_iter(piece.volumes().keys())
        ));
    }
    let mut pools = BTreeMap::from_iter(
        state.appliances().filter_map(|(name, one)| Some((name.clone(), one.pool.clone()?))),
    );
    let header = Header {
        cluster_id,
        pool_id: pools.remove(&ApplianceName::default()),
        pools,
        ledger_time_ms: state.clock().0,
        pieces: pieces.len() as u64,
        volumes: state.volumes().len() as u64,
    };
    let format = match pieces.iter().map(State::cluster_version).max() {
        None | Some(1) => FORMAT,
        Some(NAMED_VERSION..) => FORMAT_WITH_NAMES,
        Some(_) => FORMAT_WITH_COPIES,
    };
    let mut text = format!("{format}\n{}\n", json(&header)?);
    for piece in pieces {
        text += &if format == FORMAT_WITH_NAMES {
            json(&NamedPiece(piece))
        } else {
            json(&ReleasedPiece(piece))
        }?;
        text.push('\n');
    }
    let sha256 = hex(&Sha256::digest(&text));
    text += &format!("{CHECKSUM_PREFIX}{sha256}\n");
    Ok(text)
}

/// Whether the command that restores the piece fits into a log entry.
fn fits(piece: &State) -> bool {
    let (at, backup, piece) = (piece.clock(), "x".repeat(SHA256_HEX_BYTES), Box::new(piece.clone()));
    let command = Command::Restore { backup, piece, volumes: None };
    storage::check_entry_size(&Entry { at, command }).is_ok()
}

fn json(value: &impl Serialize) -> Result<String, String> {
    serde_json::to_string(value).map_err(|error| error.to_string())
}

/// Parses a backup; the error says what is wrong with the file.
pub(super) fn decode(file: &[u8]) -> Result<Backup<'_>, String> {
    let text = std::str::from_utf8(file).map_err(|_| "the file is not a backup of rds-csi".to_owned())?;
    let Some((format @ (FORMAT | FORMAT_WITH_COPIES | FORMAT_WITH_NAMES), _)) = text.split_once('\n') else {
        return Err(format!(
            "the first line is not {FORMAT:?}, {FORMAT_WITH_COPIES:?} or {FORMAT_WITH_NAMES:?}: the file is not a \
             backup, or was made by a newer version"
        ));
    };
    let (content, last) = text
        .strip_suffix('\n')
        .and_then(|text| text.rsplit_once('\n'))
        .ok_or("the file is truncated: copy it again")?;
    let sha256 =
        last.strip_prefix(CHECKSUM_PREFIX).ok_or("the file is truncated: its last line is not a checksum")?;
    if hex(&Sha256::new_with_prefix(content).chain_update("\n").finalize()) != sha256 {
        return Err("the file is damaged: its checksum is wrong; use another copy".to_owned());
    }
    let body = content.get(format.len() + 1..).unwrap_or_default();
    let (header, pieces) = body.split_once('\n').unwrap_or((body, ""));
    let header: Header = line(header, "header")?;
    let count = pieces.lines().count();
    if count as u64 != header.pieces {
        return Err(format!("the file has {count} pieces, but its header says {}", header.pieces));
    }
    Ok(Backup { header, pieces, is_named: format == FORMAT_WITH_NAMES, sha256: sha256.to_owned() })
}

fn line<'a, T: Deserialize<'a>>(text: &'a str, what: &str) -> Result<T, String> {
    if text.len() > MAX_LINE_BYTES {
        return Err(format!("a {what} has {} bytes; the limit is {MAX_LINE_BYTES}", text.len()));
    }
    serde_json::from_str(text).map_err(|error| truncate(format!("cannot parse a {what}: {error}")))
}

/// Accepts only what [`encode`] writes. Many small objects on one line would take several times its size in memory.
fn piece(text: &str, is_named: bool) -> Result<State, String> {
    let piece =
        if is_named { line::<NamedPiece>(text, "piece")?.0 } else { line::<ReleasedPiece>(text, "piece")?.0 };
    if piece.nodes().len() + piece.volumes().len() + piece.snapshots().values().count() > 1 {
        return Err("a piece has more than one node, volume or snapshot".to_owned());
    }
    if !fits(&piece) {
        return Err("a piece is too large for a log entry".to_owned());
    }
    Ok(piece)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Backup<'_> {
    /// The commands that restore the backup, in order. None is an error if the rehearsal has succeeded.
    pub(super) fn commands(&self) -> impl Iterator<Item = Result<Command, String>> {
        let restore = |piece: State, volumes| Command::Restore {
            backup: self.sha256.clone(),
            piece: Box::new(piece),
            volumes,
        };
        let end = restore(State::default(), Some(self.header.volumes));
        self.pieces.lines().map(move |text| Ok(restore(piece(text, self.is_named)?, None))).chain([Ok(end)])
    }

    /// Restores the backup into a temporary ledger, to check it before the real one is changed.
    pub(super) fn rehearse(&self) -> Result<State, String> {
        let mut state = State::default();
        let at = state.clock();
        state.apply(Entry {
            at,
            command: Command::SetClusterVersion { version: state_machine::CLUSTER_VERSION },
        });
        for command in self.commands() {
            if let state_machine::Response::Refused(refusal) = state.apply(Entry { at, command: command? }) {
                return Err(refusal.to_string());
            }
        }
        match state.violations().first() {
            Some(broken) => Err(format!("the ledger in it is inconsistent: {broken}")),
            None => Ok(state),
        }
    }
}

#[cfg(test)]
mod tests {
    use state_machine::{
        AccessMode, AccessType, AppliancePath, Attachment, AttachmentMode, BootId, ByteSize, Generation,
        HostAddress, LedgerTime, NodeId, Nqn, Volume, VolumeId, VolumeName, VolumeParameters,
    };

    use super::*;

    fn ledger() -> State {
        let mut state = State::default();
        for node in ["a", "b"] {
            let command = Command::RegisterNode {
                node: NodeId::parse(node).unwrap(),
                boot: BootId::parse("boot-1").unwrap(),
                replaces: None,
                host_nqn: Nqn::parse(&format!("nqn.2014-08.{node}")).unwrap(),
                max_volumes: 0,
            };
            state.apply(Entry { at: LedgerTime(7_000), command });
        }
        state
    }

    #[test]
    fn a_backup_restores_the_same_ledger() {
        let text = encode(&ledger(), "a cluster".to_owned()).unwrap();
        let backup = decode(text.as_bytes()).unwrap();
        assert_eq!(
            (backup.header.pieces, backup.header.volumes, backup.header.ledger_time_ms),
            (2, 0, 7_000)
        );
        let restored = backup.rehearse().unwrap();
        assert!(restored.nodes().keys().eq(ledger().nodes().keys()) && restored.clock() == ledger().clock());
    }

    #[test]
    fn a_backup_has_named_fields_only_if_the_released_layout_loses_something() {
        let mut state = ledger();
        let at = state.clock();
        state.apply(Entry { at, command: Command::RaiseClusterVersion { version: NAMED_VERSION } });
        assert!(encode(&state, String::new()).unwrap().starts_with(FORMAT));

        // The layout has only times to tell that this attachment was imported, and they contradict that.
        let (access_mode, access_type) = (AccessMode::SingleNodeWriter, AccessType::Block);
        let mode = AttachmentMode { access_mode, access_type, read_only: false };
        let attachment = Attachment::new(mode, Generation(0), at.plus_seconds(1));
        let (path, address) =
            (AppliancePath::parse("/pool").unwrap(), HostAddress::parse("192.0.2.1").unwrap());
        let (name, size) = (VolumeName::parse("a").unwrap(), ByteSize::at_least(1).unwrap());
        let id = VolumeId::for_name(&name);
        let mut volume =
            Volume::new(id.clone(), name, size, VolumeParameters::with_defaults(path, address, 4420));
        volume.attachments.insert(NodeId::parse("a").unwrap(), attachment);
        state.apply(Entry {
            at,
            command: Command::AdoptVolume { volume: Box::new(volume), from: String::new() },
        });

        let text = encode(&state, String::new()).unwrap();
        assert!(text.starts_with(FORMAT_WITH_NAMES), "{text}");
        let restored = decode(text.as_bytes()).unwrap().rehearse().unwrap();
        let mut attachments = restored.volumes()[&id].attachments.clone();
        for unfinished in attachments.values_mut() {
            assert_eq!(unfinished.problem.take().unwrap().kind, state_machine::ProblemKind::Restoring);
        }
        assert_eq!(attachments, state.volumes()[&id].attachments);

        state.apply(Entry {
            at,
            command: Command::RaiseClusterVersion { version: state_machine::CLUSTER_VERSION },
        });
        assert_eq!(encode(&state, String::new()).unwrap(), text, "format 3 is frozen");
    }

    #[test]
    fn an_incomplete_or_damaged_backup_is_refused_with_the_reason() {
        let text = encode(&ledger(), String::new()).unwrap();
        let cut = |lines: usize| text.lines().take(lines).map(|line| format!("{line}\n")).collect::<String>();
        let rows = [
            (String::new(), "first line"),
            ("rds-csi backup 4\n".to_owned(), "first line"),
            (FORMAT.to_owned(), "first line"),
            (cut(1), "truncated"),
            (cut(3), "truncated"),
            (text.trim_end().to_owned(), "truncated"),
            (text.replace("boot-1", "boot-2"), "damaged"),
            (text.replace("\"pieces\":2", "\"pieces\":3"), "damaged"),
        ];
        for (file, why) in rows {
            let error = decode(file.as_bytes()).unwrap_err();
            assert!(error.contains(why), "{error}, not {why}: {file}");
        }
        assert!(decode(&[0xff, 0xfe]).unwrap_err().contains("not a backup"));
    }

    #[test]
    fn pieces_are_counted_before_they_are_parsed_and_each_is_bounded() {
        let refusal = |count: usize, pieces: &str| {
            let header = format!(r#"{{"cluster_id":"","ledger_time_ms":0,"pieces":{count},"volumes":0}}"#);
            let text = format!("{FORMAT}\n{header}\n{pieces}\n");
            let file = format!("{text}{CHECKSUM_PREFIX}{}\n", hex(&Sha256::digest(&text)));
            decode(file.as_bytes()).and_then(|backup| backup.rehearse()).unwrap_err()
        };
        assert!(refusal(1, "not JSON\nnot JSON").contains("has 2 pieces, but its header says 1"));
        assert!(refusal(1, &" ".repeat(MAX_LINE_BYTES + 1)).contains("the limit is"));
        assert!(refusal(1, &json(&ReleasedPiece(ledger())).unwrap()).contains("more than one node"));
    }

    #[test]
    fn an_empty_ledger_has_a_backup() {
        let text = encode(&State::default(), String::new()).unwrap();
        assert_eq!(decode(text.as_bytes()).unwrap().rehearse().unwrap().volumes().len(), 0);
    }

    #[test]
    fn an_inconsistent_ledger_is_not_restored() {
        let text = encode(&ledger(), String::new()).unwrap();
        let mut backup = decode(text.as_bytes()).unwrap();
        backup.header.volumes = 1;
        assert!(backup.rehearse().unwrap_err().contains("only 0 of 1"));
    }
}
