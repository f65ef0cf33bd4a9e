//! The format of a backup: lines of text. First the format's name and version, then a header, the ledger's
//! pieces as JSON, and the SHA-256 of all previous lines. A large backup is that text in gzip, and is never in memory as text.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::iter;

use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use futures::{StreamExt, TryStreamExt, stream};
use proto::operator::v1::FilePart;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use state_machine::{
    ApplianceName, Command, Entry, NAMED_VERSION, NamedPiece, PoolId, ReleasedPiece, State, truncate,
};
use tonic::Status;

use super::{BackupStream, MAX_FILE_BYTES, Restorer};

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
/// Of volumes and snapshots together.
const MAX_OBJECTS: usize = 500_000;
/// Before compression. It bounds the time and the memory of a rehearsal. A full history has about 5 KiB, a snapshot 630 bytes.
const MAX_TEXT_BYTES: usize = 1 << 30;
/// A backup with more pieces is compressed. Releases before 0.4.0 read only text.
const MAX_PLAIN_PIECES: usize = 10_000;
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const TRUNCATED: &str = "the file is truncated: copy it again";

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
pub(super) struct Backup {
    pub(super) header: Header,
    /// Its pieces are parsed when they are used, one at a time.
    file: Vec<u8>,
    is_named: bool,
    /// In hexadecimal. Identifies the backup in the restore commands.
    pub(super) sha256: String,
}

impl Restorer {
    pub(crate) fn backup(&self, state: State) -> Result<BackupStream, Status> {
        if let Some(why) = state.unfinished_import() {
            return Err(Status::failed_precondition(why.to_string()));
        }
        check_count(object_count(&state)).map_err(Status::resource_exhausted)?;
        // Inside the stream, because the caller waits only briefly for a replica's first answer.
        let restorer = self.clone();
        let parts = async move {
            let file = restorer.encode(state).await.map_err(Status::resource_exhausted)?;
            Ok::<_, Status>(parts_of(file))
        };
        Ok(stream::once(parts).try_flatten().boxed())
    }

    /// The newest one that the pool has.
    pub(crate) async fn fetch_backup(&self, pool: &ApplianceName) -> Result<BackupStream, Status> {
        let pool = self.appliances.require(pool)?;
        let none = || Status::not_found(format!("pool {} has no backup of the ledger", pool.name));
        let store = pool.backend().succession.as_ref().ok_or_else(none)?;
        let file = store.ledger_backup().await.map_err(|error| pool.status_of(error))?;
        Ok(parts_of(file.ok_or_else(none)?))
    }

    pub(crate) async fn encode(&self, state: State) -> Result<Vec<u8>, String> {
        let cluster_id = self.cluster_id();
        self.in_turn(move || encode(&state, cluster_id)).await
    }
}

fn parts_of(file: Vec<u8>) -> BackupStream {
    let starts = stream::iter((0..file.len()).step_by(PART_BYTES));
    starts
        .map(move |start| Ok(FilePart { data: file[start..file.len().min(start + PART_BYTES)].to_vec() }))
        .boxed()
}

fn object_count(state: &State) -> usize {
    state.volumes().len() + state.snapshots().len()
}

fn check_count(objects: usize) -> Result<(), String> {
    if objects > MAX_OBJECTS {
        return Err(format!(
            "the ledger has {objects} volumes and snapshots, and a backup holds at most {MAX_OBJECTS}; delete some, or \
             rely on `rds-csi ctl rebuild`"
        ));
    }
    Ok(())
}

pub(super) fn encode(state: &State, cluster_id: String) -> Result<Vec<u8>, String> {
    check_count(object_count(state))?;
    let pieces = state.nodes().len() + object_count(state);
    let file = if pieces > MAX_PLAIN_PIECES {
        let mut compressed = GzEncoder::new(Vec::new(), Compression::fast());
        write_text(state, cluster_id, &mut compressed)?;
        compressed.finish().map_err(|error| error.to_string())?
    } else {
        let mut text = Vec::new();
        write_text(state, cluster_id, &mut text)?;
        text
    };
    if file.len() > MAX_FILE_BYTES {
        return Err(format!(
            "the backup has {} bytes, and a restore accepts only {MAX_FILE_BYTES}",
            file.len()
        ));
    }
    Ok(file)
}

/// The oldest format that holds all pieces.
fn format_of(state: &State) -> &'static str {
    let mut format = FORMAT;
    for piece in state.pieces(fits) {
        match piece.cluster_version() {
            NAMED_VERSION.. => return FORMAT_WITH_NAMES,
            1 => {}
            _ => format = FORMAT_WITH_COPIES,
        }
    }
    format
}

fn write_text(state: &State, cluster_id: String, file: &mut impl Write) -> Result<(), String> {
    let (format, mut sum, mut bytes) = (format_of(state), Sha256::new(), 0);
    let pieces = state.pieces(fits).map(|piece| {
        if !fits(&piece) {
            let volumes = Vec::from_iter(piece.volumes().keys());
            return Err(format!("cannot back up {volumes:?}: too large for a log entry"));
        }
        if format == FORMAT_WITH_NAMES { json(&NamedPiece(piece)) } else { json(&ReleasedPiece(piece)) }
    });
    for line in [Ok(format.to_owned()), json(&header_of(state, cluster_id))].into_iter().chain(pieces) {
        let line = line? + "\n";
        bytes += line.len();
        check_text_size(bytes)?;
        sum.update(&line);
        file.write_all(line.as_bytes()).map_err(|error| error.to_string())?;
    }
    writeln!(file, "{CHECKSUM_PREFIX}{}", hex(&sum.finalize())).map_err(|error| error.to_string())
}

fn check_text_size(bytes: usize) -> Result<(), String> {
    if bytes > MAX_TEXT_BYTES {
        return Err(format!("the text of the backup has more than {MAX_TEXT_BYTES} bytes"));
    }
    Ok(())
}

fn header_of(state: &State, cluster_id: String) -> Header {
    let mut pools = BTreeMap::from_iter(
        state.appliances().filter_map(|(name, one)| Some((name.clone(), one.pool.clone()?))),
    );
    Header {
        cluster_id,
        pool_id: pools.remove(&ApplianceName::default()),
        pools,
        ledger_time_ms: state.clock().0,
        pieces: (state.nodes().len() + object_count(state)) as u64,
        volumes: state.volumes().len() as u64,
    }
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

/// The lines of a backup's text, each with its line feed. A line that is too long is cut off, and so has none.
fn lines(file: &[u8]) -> impl Iterator<Item = Result<Vec<u8>, String>> + Send {
    let mut text: Box<dyn BufRead + Send> = if file.starts_with(GZIP_MAGIC) {
        Box::new(BufReader::new(MultiGzDecoder::new(file)))
    } else {
        Box::new(file)
    };
    let describe = |error: io::Error| {
        let is_truncated = error.kind() == ErrorKind::UnexpectedEof;
        if is_truncated {
            TRUNCATED.to_owned()
        } else {
            format!("the file is damaged: {error}; use another copy")
        }
    };
    iter::from_fn(move || {
        let mut line = Vec::new();
        let read = (&mut text).take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut line);
        read.map(|bytes| (bytes > 0).then_some(line)).map_err(describe).transpose()
    })
}

/// Parses a backup; the error says what is wrong with the file.
pub(super) fn decode(file: Vec<u8>) -> Result<Backup, String> {
    let mut rest = lines(&file);
    let first = rest.next().transpose()?.unwrap_or_default();
    let Some(format @ (FORMAT | FORMAT_WITH_COPIES | FORMAT_WITH_NAMES)) =
        str::from_utf8(&first).ok().and_then(|line| line.strip_suffix('\n'))
    else {
        return Err(format!(
            "the first line is not {FORMAT:?}, {FORMAT_WITH_COPIES:?} or {FORMAT_WITH_NAMES:?}: the file is not a \
             backup, or was made by a newer version"
        ));
    };
    let second = whole(rest.next().ok_or(TRUNCATED)??)?;
    let (count, sha256) = verify(&first, second.clone(), rest)?;
    let header: Header = line(&second, "header")?;
    if count != header.pieces {
        return Err(format!("the file has {count} pieces, but its header says {}", header.pieces));
    }
    Ok(Backup { header, file, is_named: format == FORMAT_WITH_NAMES, sha256 })
}

fn whole(line: Vec<u8>) -> Result<Vec<u8>, String> {
    match line.last() {
        Some(b'\n') => Ok(line),
        _ if line.len() > MAX_LINE_BYTES => {
            Err(format!("a line is too long; the limit is {MAX_LINE_BYTES} bytes"))
        }
        _ => Err(TRUNCATED.to_owned()),
    }
}

/// Returns the number of pieces, and the checksum if it is correct.
fn verify(
    format: &[u8],
    header: Vec<u8>,
    rest: impl Iterator<Item = Result<Vec<u8>, String>>,
) -> Result<(u64, String), String> {
    let (mut sum, mut bytes, mut last, mut lines) =
        (Sha256::new_with_prefix(format), format.len(), header, 0_u64);
    for line in rest {
        sum.update(&last);
        bytes += last.len();
        check_text_size(bytes)?;
        (last, lines) = (whole(line?)?, lines + 1);
    }
    let sha256 = hex(&sum.finalize());
    match last.strip_prefix(CHECKSUM_PREFIX.as_bytes()) {
        None => Err("the file is truncated: its last line is not a checksum".to_owned()),
        Some(written) if written.trim_ascii_end() == sha256.as_bytes() => {
            Ok((lines.saturating_sub(1), sha256))
        }
        Some(_) => Err("the file is damaged: its checksum is wrong; use another copy".to_owned()),
    }
}

fn line<'a, T: Deserialize<'a>>(text: &'a [u8], what: &str) -> Result<T, String> {
    serde_json::from_slice(text).map_err(|error| truncate(format!("cannot parse a {what}: {error}")))
}

/// Accepts only what [`encode`] writes. Many small objects on one line would take several times its size in memory.
fn piece(text: &[u8], is_named: bool) -> Result<State, String> {
    let piece =
        if is_named { line::<NamedPiece>(text, "piece")?.0 } else { line::<ReleasedPiece>(text, "piece")?.0 };
    if piece.nodes().len() + piece.volumes().len() + piece.snapshots().values().count() > 1 {
        return Err("a piece has more than one node, volume or snapshot".to_owned());
    }
    // A release has filled its pieces by their size in its own layout, which is smaller.
    piece.shortened(fits).ok_or_else(|| "a piece is too large for a log entry".to_owned())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl Backup {
    /// The commands that restore the backup, in order. None is an error if the rehearsal has succeeded.
    pub(super) fn commands(&self) -> impl Iterator<Item = Result<Command, String>> + Send {
        let restore = |piece: State, volumes| Command::Restore {
            backup: self.sha256.clone(),
            piece: Box::new(piece),
            volumes,
        };
        let end = restore(State::default(), Some(self.header.volumes));
        let pieces =
            lines(&self.file).skip(2).take(usize::try_from(self.header.pieces).unwrap_or(usize::MAX));
        pieces.map(move |text| Ok(restore(piece(&text?, self.is_named)?, None))).chain([Ok(end)])
    }

    /// Restores the backup into a temporary ledger, to check it before the real one is changed. Also returns the cluster
    /// version that the backup needs.
    pub(super) fn rehearse(&self) -> Result<(State, u32), String> {
        let mut state = State::default();
        let at = state.clock();
        state.apply(Entry {
            at,
            command: Command::SetClusterVersion { version: state_machine::CLUSTER_VERSION },
        });
        let mut needed = 0;
        for command in self.commands() {
            let command = command?;
            needed = needed.max(command.since_version());
            if let state_machine::Response::Refused(refusal) = state.apply(Entry { at, command }) {
                return Err(refusal.to_string());
            }
            check_count(object_count(&state))?;
        }
        match state.violations().first() {
            Some(broken) => Err(format!("the ledger in it is inconsistent: {broken}")),
            None => Ok((state, needed)),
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

    fn encode(state: &State, cluster_id: String) -> Result<String, String> {
        super::encode(state, cluster_id).map(|file| String::from_utf8(file).unwrap())
    }

    fn decode(file: &[u8]) -> Result<Backup, String> {
        super::decode(file.to_vec())
    }

    fn ledger() -> State {
        ledger_with(["a", "b"].map(String::from))
    }

    fn ledger_with(nodes: impl IntoIterator<Item = String>) -> State {
        let mut state = State::default();
        for node in nodes {
            let command = Command::RegisterNode {
                node: NodeId::parse(&node).unwrap(),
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
        let restored = backup.rehearse().unwrap().0;
        assert!(restored.nodes().keys().eq(ledger().nodes().keys()) && restored.clock() == ledger().clock());
    }

    #[test]
    fn a_backup_has_named_fields_only_if_the_released_layout_loses_something() {
        let mut state = ledger();
        let at = state.clock();
        state.apply(Entry { at, command: Command::SetClusterVersion { version: NAMED_VERSION } });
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
        let restored = decode(text.as_bytes()).unwrap().rehearse().unwrap().0;
        let mut attachments = restored.volumes()[&id].attachments.clone();
        for unfinished in attachments.values_mut() {
            assert_eq!(unfinished.problem.take().unwrap().kind, state_machine::ProblemKind::Restoring);
        }
        assert_eq!(attachments, state.volumes()[&id].attachments);

        state.apply(Entry {
            at,
            command: Command::SetClusterVersion { version: state_machine::CLUSTER_VERSION },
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
    fn a_large_backup_is_the_same_text_in_gzip() {
        let state = ledger_with((0..=MAX_PLAIN_PIECES).map(|number| format!("node-{number}")));
        let (file, mut text) = (super::encode(&state, String::new()).unwrap(), Vec::new());
        MultiGzDecoder::new(&file[..]).read_to_end(&mut text).unwrap();
        assert!(file.len() < text.len() / 5, "{} of {} bytes", file.len(), text.len());
        let backup = decode(&file).unwrap();
        assert_eq!(backup.sha256, decode(&text).unwrap().sha256, "either file continues a restore");
        assert!(backup.rehearse().unwrap().0.nodes().keys().eq(state.nodes().keys()));

        assert!(decode(&file[..file.len() - 1]).unwrap_err().contains("truncated"));
        let mut damaged = file.clone();
        damaged[file.len() - 5] ^= 1;
        assert!(decode(&damaged).unwrap_err().contains("damaged"));
    }

    #[test]
    fn the_limits_leave_room_for_100_000_volumes_with_three_snapshots_each() {
        check_count(400_000).unwrap();
        check_text_size(100_000 * (storage::MAX_ENTRY_BYTES as usize + 3 * 700)).unwrap();
        assert!(check_count(MAX_OBJECTS + 1).unwrap_err().contains("at most 500000"));
        assert!(check_text_size(MAX_TEXT_BYTES + 1).is_err());
    }

    #[test]
    fn an_empty_ledger_has_a_backup() {
        let text = encode(&State::default(), String::new()).unwrap();
        assert_eq!(decode(text.as_bytes()).unwrap().rehearse().unwrap().0.volumes().len(), 0);
    }

    #[test]
    fn an_inconsistent_ledger_is_not_restored() {
        let text = encode(&ledger(), String::new()).unwrap();
        let mut backup = decode(text.as_bytes()).unwrap();
        backup.header.volumes = 1;
        assert!(backup.rehearse().unwrap_err().contains("only 0 of 1"));
    }
}
