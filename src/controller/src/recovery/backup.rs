//! The format of a backup: lines of text. First the format's name and version, then a header, the ledger's
//! pieces as JSON, and the SHA-256 of all previous lines.

use futures::StreamExt;
use futures::stream;
use proto::operator::v1::FilePart;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use state_machine::{Command, Entry, PoolId, State};
use tonic::Status;

use super::{BackupStream, Recovery};

/// The first line. A later version of the format needs another number, and must still read this one.
const FORMAT: &str = "rds-csi backup 1";

/// With snapshots or clones, which an older program would drop without notice.
const FORMAT_WITH_COPIES: &str = "rds-csi backup 2";
/// The beginning of the last line.
const CHECKSUM_PREFIX: &str = "sha256 ";
/// Size of a part in the response.
const PART_BYTES: usize = 64 << 10;
/// Length of a SHA-256 in hexadecimal, to calculate the size of a log entry.
const SHA256_HEX_BYTES: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) cluster_id: String,
    /// The pool that has the volumes. 0.2.0 neither writes nor reads it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pool_id: Option<PoolId>,
    pub(super) ledger_time_ms: u64,
    /// The number of lines with pieces.
    pub(super) pieces: u64,
    pub(super) volumes: u64,
}

/// A backup whose checksum is correct.
#[derive(Debug)]
pub(super) struct Backup {
    pub(super) header: Header,
    pub(super) pieces: Vec<State>,
    /// In hexadecimal. Identifies the backup in the restore commands.
    pub(super) sha256: String,
}

impl Recovery {
    pub(crate) fn backup(&self, state: State) -> Result<BackupStream, Status> {
        if state.is_restoring() {
            return Err(Status::failed_precondition("a backup is being restored; finish the restore first"));
        }
        let cluster_id = self.leader.replica.status().cluster_id.map(|id| id.to_string()).unwrap_or_default();
        let file = encode(&state, cluster_id).map_err(Status::internal)?;
        let parts: Vec<_> =
            file.into_bytes().chunks(PART_BYTES).map(|data| Ok(FilePart { data: data.to_vec() })).collect();
        Ok(stream::iter(parts).boxed())
    }
}

pub(super) fn encode(state: &State, cluster_id: String) -> Result<String, String> {
    let fits = |piece: &State| {
        let (backup, piece) = ("x".repeat(SHA256_HEX_BYTES), Box::new(piece.clone()));
        let command = Command::Restore { backup, piece, volumes: None };
        storage::check_entry_size(&Entry { at: state.clock(), command }).is_ok()
    };
    let pieces = state.pieces(fits);
    if let Some(piece) = pieces.iter().find(|piece| !fits(piece)) {
        return Err(format!(
            "cannot back up {:?}: too large for a log entry",
            Vec::from_iter(piece.volumes().keys())
        ));
    }
    let header = Header {
        cluster_id,
        pool_id: state.pool_id().cloned(),
        ledger_time_ms: state.clock().0,
        pieces: pieces.len() as u64,
        volumes: state.volumes().len() as u64,
    };
    let has_copies = pieces.iter().any(|piece| piece.cluster_version() > 1);
    let format = if has_copies { FORMAT_WITH_COPIES } else { FORMAT };
    let mut text = format!("{format}\n{}\n", json(&header)?);
    for piece in &pieces {
        text += &json(piece)?;
        text.push('\n');
    }
    let sha256 = hex(&Sha256::digest(&text));
    text += &format!("{CHECKSUM_PREFIX}{sha256}\n");
    Ok(text)
}

fn json(value: &impl Serialize) -> Result<String, String> {
    serde_json::to_string(value).map_err(|error| error.to_string())
}

/// Parses a backup; the error says what is wrong with the file.
pub(super) fn decode(file: &[u8]) -> Result<Backup, String> {
    let text = std::str::from_utf8(file).map_err(|_| "the file is not a backup of rds-csi".to_owned())?;
    let Some((FORMAT | FORMAT_WITH_COPIES, body)) = text.split_once('\n') else {
        return Err(format!(
            "the first line is not {FORMAT:?} or {FORMAT_WITH_COPIES:?}: the file is not a backup, or was made by a \
             newer version"
        ));
    };
    let (content, last) = text
        .strip_suffix('\n')
        .and_then(|text| text.rsplit_once('\n'))
        .ok_or("the file is truncated: copy it again")?;
    let sha256 =
        last.strip_prefix(CHECKSUM_PREFIX).ok_or("the file is truncated: its last line is not a checksum")?;
    if hex(&Sha256::digest(format!("{content}\n"))) != sha256 {
        return Err("the file is damaged: its checksum is wrong; use another copy".to_owned());
    }
    let mut lines = body.lines();
    let header: Header = line(lines.next().unwrap_or_default(), "header")?;
    let pieces = lines.filter(|line| !line.starts_with(CHECKSUM_PREFIX)).map(|text| line(text, "piece"));
    let pieces: Vec<State> = pieces.collect::<Result<_, _>>()?;
    if pieces.len() as u64 != header.pieces {
        return Err(format!("the file has {} pieces, but its header says {}", pieces.len(), header.pieces));
    }
    Ok(Backup { header, pieces, sha256: sha256.to_owned() })
}

fn line<'a, T: Deserialize<'a>>(text: &'a str, what: &str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| format!("cannot parse a {what}: {error}"))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Backup {
    /// The commands that restore the backup, in order.
    pub(super) fn commands(&self) -> impl Iterator<Item = Command> + '_ {
        let restore = |piece: &State, volumes| {
            let (backup, piece) = (self.sha256.clone(), Box::new(piece.clone()));
            Command::Restore { backup, piece, volumes }
        };
        let end = restore(&State::default(), Some(self.header.volumes));
        self.pieces.iter().map(move |piece| restore(piece, None)).chain([end])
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
            if let state_machine::Response::Refused(refusal) = state.apply(Entry { at, command }) {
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
    use state_machine::{BootId, NodeId, Nqn};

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
            state.apply(Entry { at: state_machine::LedgerTime(7_000), command });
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
    fn an_incomplete_or_damaged_backup_is_refused_with_the_reason() {
        let text = encode(&ledger(), String::new()).unwrap();
        let cut = |lines: usize| text.lines().take(lines).map(|line| format!("{line}\n")).collect::<String>();
        let rows = [
            (String::new(), "first line"),
            ("rds-csi backup 3\n".to_owned(), "first line"),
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
    fn an_inconsistent_ledger_is_not_restored() {
        let text = encode(&ledger(), String::new()).unwrap();
        let mut backup = decode(text.as_bytes()).unwrap();
        backup.header.volumes = 1;
        assert!(backup.rehearse().unwrap_err().contains("only 0 of 1"));
    }
}
