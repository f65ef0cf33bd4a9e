//! `ctl backup`, `restore`, `adopt` and `rebuild`: transfers files to and from the controllers, which check
//! them.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use commands::Failure;
use commands::table::Table;
use flate2::bufread::GzDecoder;
use linux::atomic;
use proto::operator::v1::{
    BackupRequest, FetchBackupRequest, FilePart, ListVolumesReply, RestorePart, RestoreReply, TakeInPart,
    TakeInReply, TakeInRow,
};
use text::units;
use tonic::{Code, Status};

use super::access::Access;
use super::appliances::add_pool_column;
use super::{OutputFormat, call, format_as, render};

/// The file name for standard input or output.
const STANDARD: &str = "-";
/// The limit of the controllers.
const MAX_FILE_BYTES: u64 = 256 << 20;
/// Minimum deadline for a restore, an import or a rebuild, because they write thousands of log entries.
const MIN_DEADLINE: Duration = Duration::from_secs(600);
/// Added for each MiB of the file, which can have 20,000 objects. The replicas share the deadline.
const DEADLINE_PER_MIB: Duration = Duration::from_secs(120);
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];

#[derive(Debug, Clone, Args)]
pub(super) struct Backup {
    /// File to write, or - for standard output
    file: String,
    /// Fetch the newest backup that this pool has; that needs no quorum [default: take one now]
    #[arg(long, value_name = "NAME")]
    from_pool: Option<String>,
    /// Accepted only to explain the mistake `backup restore FILE`.
    #[arg(hide = true)]
    rest: Option<String>,
}

/// Commands that could be mistaken for subcommands of `backup`.
const OTHER_COMMANDS: [&str; 3] = ["restore", "adopt", "rebuild"];

#[derive(Debug, Clone, Args)]
pub(super) struct Restore {
    /// Backup file, or - for standard input
    file: String,
    /// Only verify the file and show what it contains; this also works on a cluster in use
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Clone, Args)]
pub(super) struct Import {
    /// Current output of `kubectl get pv,volumeattachments -o json`, or - for standard input
    #[arg(long, value_name = "FILE")]
    from_json: String,
    /// Change the ledger; without this flag, only show the plan
    #[arg(long)]
    apply: bool,
    /// Exit with 0 although --apply has refused volumes
    #[arg(long)]
    allow_refused: bool,
    /// Only this pool and its volumes; the others need not answer [default: all]
    #[arg(long = "pool", alias = "appliance", value_name = "NAME", value_parser = state_machine::ApplianceName::parse)]
    appliance: Option<state_machine::ApplianceName>,
}

#[derive(Debug, Clone, Args)]
pub(super) struct Rebuild {
    #[command(flatten)]
    import: Import,
    /// Also drop the volumes, snapshots and attachments that were deleted since a restored backup: neither the pool nor
    /// an object in the file has them. Add volumesnapshotcontents to the file
    #[arg(long)]
    drop_deleted: bool,
    /// For `kubectl rds recover-cluster`, which first checks the former nodes, and asks
    #[arg(long, hide = true)]
    end_former_exports: bool,
    /// For `kubectl rds recover-ledger`: end only the exports to these nodes
    #[arg(long, hide = true, value_delimiter = ',', requires = "end_former_exports")]
    former_nodes: Vec<String>,
}

impl Backup {
    /// Refuses `backup restore FILE`, which would write a file with the name `restore`.
    pub(super) fn check(&self) -> Result<(), Failure> {
        let Self { file, rest, .. } = self;
        if OTHER_COMMANDS.contains(&file.as_str()) {
            let operand = rest.as_deref().unwrap_or("FILE");
            return Err(Failure::Usage(vec![format!(
                "{file} is a separate command: rds-csi ctl {file} {operand}; \
                 to write a backup to a file with that name, use: rds-csi ctl backup ./{file}"
            )]));
        }
        match rest {
            None => Ok(()),
            Some(rest) => {
                Err(Failure::Usage(vec![format!("unexpected argument {rest:?}: backup takes one file name")]))
            }
        }
    }

    pub(super) async fn run(&self, access: &Access, deadline: Duration) -> Result<String, Failure> {
        let request = async |client: &mut call::Client| match self.from_pool.clone() {
            Some(appliance) => client.fetch_backup(FetchBackupRequest { appliance }).await,
            None => client.backup(BackupRequest {}).await,
        };
        let mut parts = call::any_replica(access, deadline, request).await?;
        let mut file = Vec::new();
        while let Some(FilePart { data }) = parts.message().await.map_err(|status| failure_of(&status))? {
            file.extend(data);
        }
        if !is_complete(&file) {
            return Err(Failure::Unavailable("the backup is incomplete; try again".to_owned()));
        }
        if file.len() as u64 > MAX_FILE_BYTES {
            eprintln!("warning: a restore accepts only {MAX_FILE_BYTES} bytes, and this backup is larger");
        }
        if self.file == STANDARD {
            io::stdout().write_all(&file).context("cannot write the backup")?;
            return Ok(String::new());
        }
        write_durably(Path::new(&self.file), &file)
            .with_context(|| format!("cannot write the backup to {}", self.file))?;
        Ok(format!("{} bytes written to {}\n", file.len(), self.file))
    }
}

/// A controller encodes the backup after its first answer, so it may still find the ledger too large.
fn failure_of(status: &Status) -> Failure {
    let why = call::describe(status);
    if status.code() == Code::ResourceExhausted {
        return anyhow::anyhow!(why).into();
    }
    Failure::Unavailable(format!("the backup was interrupted; try again: {why}"))
}

/// A complete backup ends with its checksum, which the restore verifies.
fn is_complete(file: &[u8]) -> bool {
    if file.starts_with(GZIP_MAGIC) {
        return io::copy(&mut GzDecoder::new(file), &mut io::sink()).is_ok();
    }
    file.ends_with(b"\n") && last_line(file).starts_with(b"sha256 ")
}

fn deadline_for(file: &[u8], given: Duration) -> Duration {
    given.max(MIN_DEADLINE + DEADLINE_PER_MIB * (file.len() >> 20) as u32)
}

fn last_line(file: &[u8]) -> &[u8] {
    let text = file.trim_suffix(b"\n");
    text.rsplit(|byte| *byte == b'\n').next().unwrap_or_default()
}

/// Replaces the file atomically: an older backup with the same name is kept until the new one is on disk.
fn write_durably(path: &Path, file: &[u8]) -> io::Result<()> {
    atomic::replace(path, file, tempfile::NamedTempFile::new_in).map(drop)
}

fn read(name: &str) -> Result<Vec<u8>, Failure> {
    // A growing buffer would be in memory twice. Pages that are never written take none.
    let mut file = Vec::with_capacity(MAX_FILE_BYTES as usize + 1);
    let source: Box<dyn Read> = if name == STANDARD {
        Box::new(io::stdin().lock())
    } else {
        Box::new(fs::File::open(name).with_context(|| format!("cannot read {name}"))?)
    };
    source.take(MAX_FILE_BYTES + 1).read_to_end(&mut file).with_context(|| format!("cannot read {name}"))?;
    if file.len() as u64 > MAX_FILE_BYTES {
        return Err(Failure::Usage(vec![format!("{name} is larger than {MAX_FILE_BYTES} bytes")]));
    }
    Ok(file)
}

/// Reads the output of `kubectl`, also as UTF-16, which shells on Windows write.
fn read_json(name: &str) -> Result<String, Failure> {
    let text =
        text::decode_text(read(name)?).map_err(|error| Failure::Usage(vec![format!("{name}: {error}")]))?;
    // All other mistakes are reported by the controllers.
    if text.trim().is_empty() {
        return Err(Failure::Usage(vec![format!(
            "{name} is empty; it has to contain the output of kubectl with -o json"
        )]));
    }
    Ok(text)
}

impl Restore {
    pub(super) async fn run(&self, access: &Access, deadline: Duration) -> Result<RestoreReply, Failure> {
        let apply = !self.dry_run;
        let request = async |client: &mut call::Client, parts: call::Parts| {
            let parts = [Vec::new()].into_iter().chain(parts).map(move |data| RestorePart { apply, data });
            client.restore(tokio_stream::iter(parts)).await
        };
        let file = read(&self.file)?;
        call::send_file(access, deadline_for(&file, deadline), file, request).await
    }
}

impl Rebuild {
    pub(super) async fn run(
        &self,
        access: &Access,
        deadline: Duration,
        output: OutputFormat,
    ) -> Result<String, Failure> {
        let Self { import, drop_deleted, end_former_exports, former_nodes } = self.clone();
        let first = TakeInPart {
            rebuild: true,
            drop_deleted,
            end_former_exports,
            former_nodes,
            ..TakeInPart::default()
        };
        import.report(&import.run(access, deadline, first).await?, output, |_| true)
    }
}

impl Import {
    pub(super) async fn adopt(
        &self,
        access: &Access,
        deadline: Duration,
        output: OutputFormat,
    ) -> Result<String, Failure> {
        // A pool may also have the volumes of other installations.
        self.report(&self.run(access, deadline, TakeInPart::default()).await?, output, |row| {
            !row.has_no_object
        })
    }

    /// Prints the reply and fails if it has left out a volume that `counts`.
    fn report(
        &self,
        reply: &TakeInReply,
        output: OutputFormat,
        counts: fn(&TakeInRow) -> bool,
    ) -> Result<String, Failure> {
        let text = format_as(output, reply, render_import)?;
        let refused = reply.rows.iter().filter(|row| row.verdict == "refused" && counts(row)).count();
        if !reply.applied || self.allow_refused || refused == 0 {
            return Ok(text);
        }
        commands::output::print(&text::printable(&text))?;
        Err(anyhow::anyhow!(
            "the import is incomplete: {refused} refused. Correct each, and repeat the command; --allow-refused accepts them"
        )
        .into())
    }

    async fn run(
        &self,
        access: &Access,
        deadline: Duration,
        first: TakeInPart,
    ) -> Result<TakeInReply, Failure> {
        let apply = self.apply;
        let file = read_json(&self.from_json)?.into_bytes();
        let request = async |client: &mut call::Client, parts: call::Parts| {
            let appliance = self.appliance.clone().map(String::from).unwrap_or_default();
            let first = TakeInPart { apply, appliance, ..first.clone() };
            let parts =
                [first].into_iter().chain(parts.map(|data| TakeInPart { data, ..TakeInPart::default() }));
            client.take_in(tokio_stream::iter(parts)).await
        };
        call::send_file(access, deadline_for(&file, deadline), file, request).await
    }
}

pub(super) fn render_restore(reply: &RestoreReply) -> String {
    let result = if reply.applied { "Restored" } else { "Nothing was changed. The backup contains" };
    let volumes = ListVolumesReply { volumes: reply.volumes.clone(), next: None };
    let snapshots = match reply.snapshot_ids.len() {
        0 => String::new(),
        count => format!(", {count} snapshots"),
    };
    let unlisted = match reply.unlisted_volumes {
        0 => String::new(),
        count => format!("{count} more volumes are not listed.\n"),
    };
    let refusal = match reply.refusal.as_str() {
        "" => String::new(),
        why => format!("\nThe backup is valid, but a restore into this cluster would be refused: {why}.\n"),
    };
    let next = if reply.applied {
        "\nNext, import what has changed since the backup: `rds-csi ctl rebuild --drop-deleted` (docs/recover.md).\n"
    } else {
        ""
    };
    format!(
        "{result} {} volumes{snapshots} and {} nodes, from cluster {}, taken when its ledger was {} old (sha256 {}).\n\
         Every attachment is treated as connected until its node reports.\n\n{}{unlisted}{refusal}{next}",
        reply.volumes.len() as u64 + reply.unlisted_volumes,
        reply.node_ids.len(),
        reply.cluster_id,
        units::duration(reply.ledger_time_ms),
        reply.sha256,
        render::volumes(&volumes, "No volumes.")
    )
}

fn render_import(reply: &TakeInReply) -> String {
    let mut table = Table::new(["VOLUME", "SIZE", "VERDICT", "NODES", "WHY NOT", "WARNINGS"]);
    for row in &reply.rows {
        table.row([
            row.volume_id.clone(),
            units::size(row.size_bytes),
            row.verdict.clone(),
            row.node_ids.join(", "),
            row.reasons.join("; "),
            row.warnings.join("; "),
        ]);
    }
    let warnings: String = reply.warnings.iter().map(|warning| format!("Warning: {warning}\n")).collect();
    let note = if reply.applied {
        ""
    } else {
        "\nNothing was changed. Use --apply to carry out the verdicts `adopt`, `update` and `drop`.\n"
    };
    add_pool_column(&mut table, reply.rows.iter().map(|row| &row.appliance));
    let mut counts = BTreeMap::<_, usize>::new();
    reply.rows.iter().for_each(|row| *counts.entry(&row.verdict).or_default() += 1);
    let counts =
        Vec::from_iter(counts.iter().map(|(verdict, count)| format!("{count} {verdict}"))).join(", ");
    let summary = if counts.is_empty() { counts } else { format!("\nIn all: {counts}.\n") };
    format!("{warnings}{}{summary}{note}", table.render())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_replaces_an_older_one_atomically() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ledger.backup");
        write_durably(&path, b"one").unwrap();
        write_durably(&path, b"two").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "a temporary file was left");
        assert!(write_durably(Path::new("/nonexistent/ledger.backup"), b"three").is_err());
    }

    #[test]
    fn a_truncated_backup_is_noticed_also_if_it_is_compressed() {
        let text = b"rds-csi backup 1\n{}\nsha256 0\n";
        let mut compressed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        compressed.write_all(text).unwrap();
        for file in [text.to_vec(), compressed.finish().unwrap()] {
            assert!(is_complete(&file) && !is_complete(&file[..file.len() - 1]));
        }
    }

    #[test]
    fn json_is_read_in_each_encoding_that_shells_write() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pv.json");
        let json = "{\"kind\": \"List\"}\r\n";
        let utf16: Vec<u8> = json.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [
            json.as_bytes().to_vec(),
            [b"\xEF\xBB\xBF", json.as_bytes()].concat(),
            [vec![0xFF, 0xFE], utf16].concat(),
        ] {
            fs::write(&path, saved).unwrap();
            assert_eq!(read_json(&path.display().to_string()).unwrap(), json);
        }
        fs::write(&path, "\n").unwrap();
        assert!(read_json(&path.display().to_string()).unwrap_err().to_string().contains("is empty"));
    }

    #[test]
    fn the_name_of_another_command_is_not_accepted_as_a_file_name() {
        let check = |file: &str, rest: Option<&str>| {
            Backup { file: file.to_owned(), from_pool: None, rest: rest.map(str::to_owned) }
                .check()
                .map_err(|why| why.to_string())
        };
        assert!(check("restore", Some("ledger.bak")).unwrap_err().contains("rds-csi ctl restore ledger.bak"));
        assert!(check("restore", None).is_err() && check("a", Some("b")).is_err());
        assert!(check("./restore", None).is_ok() && check("-", None).is_ok());
    }

    #[test]
    fn a_plan_shows_refused_volumes_and_that_nothing_was_changed() {
        let row = TakeInRow {
            volume_id: "pvc-1".to_owned(),
            verdict: "refused".to_owned(),
            reasons: vec!["no slot".to_owned(), "two PVs".to_owned()],
            ..TakeInRow::default()
        };
        let reply = TakeInReply { applied: false, rows: vec![row], warnings: vec!["careful".to_owned()] };
        let text = render_import(&reply);
        assert!(text.starts_with("Warning: careful\n") && text.contains("no slot; two PVs"), "{text}");
        assert!(text.contains("Nothing was changed"), "{text}");
        assert!(!render_import(&TakeInReply { applied: true, ..reply }).contains("Nothing was changed"));
    }
}
