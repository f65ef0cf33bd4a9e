//! Pools on real files, with a plain directory in place of the kernel's target.

// A panic fails the test.
#![allow(clippy::unwrap_used)]

mod allocation;
mod barrier;
mod block_lists;
mod copies;
mod damage;
mod defragmenting;
mod expendable;
mod file_systems;
mod filling;
mod groups;
mod guard;
mod guests;
mod health;
mod helpers;
mod histories;
mod holding;
mod host_secrets;
mod identity;
mod index;
mod ledger_backups;
mod order;
mod publish;
mod replacements;
mod restores;
mod second_key;
mod service;
mod sharing;
mod space;
mod speed;
mod stopping;
mod target;
mod trash;

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::thread;

use backend::{BackendError, DiskSpec, ExportSpec, FenceNumber, Host, KeyChange, Presence};
use storage_server::{Change, Pool, Purpose, ServerConfig, Verdict};
use tempfile::TempDir;
use types::{AppliancePath, ByteSize, Generation, NodeId, Nqn, VolumeId};

const MIB: u64 = 1 << 20;

/// A machine with an empty pool.
struct Machine {
    root: TempDir,
    configfs: TempDir,
    state: TempDir,
    config: ServerConfig,
}

impl Machine {
    fn new() -> Self {
        let (root, configfs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let state = tempfile::tempdir().unwrap();
        let config = ServerConfig {
            directory: root.path().to_owned(),
            state_directory: Some(state.path().to_owned()),
            simulated_nvmet: Some(configfs.path().to_owned()),
            capacity_bytes: Some(100 * MIB),
            // As on any other file system than XFS.
            preallocate_first: true,
            ..ServerConfig::default()
        };
        assert!(Pool::init(&config).unwrap());
        Self { root, configfs, state, config }
    }

    /// What one process of the program opens.
    fn open(&self) -> Pool {
        self.open_unaudited().auditing()
    }

    /// For a test in which a record must not be read.
    fn open_unaudited(&self) -> Pool {
        Pool::open(self.config.clone()).unwrap()
    }

    /// With the volume pvc-1, which is attached to node a under generation 1.
    fn open_attached(&self) -> Pool {
        let pool = self.open();
        make(&pool, &Change::Create(spec("pvc-1", MIB))).unwrap();
        make(&pool, &attach("pvc-1", "a", 1)).unwrap();
        pool
    }

    fn subsystem(&self, generation: u64) -> PathBuf {
        self.configfs.path().join("subsystems").join(nqn(&generation.to_string()).as_str())
    }

    fn host(&self, node: &str) -> PathBuf {
        self.configfs.path().join("hosts").join(nqn(node).as_str())
    }

    fn allowed_hosts(&self, generation: u64) -> Vec<Nqn> {
        assert_eq!(read(&self.subsystem(generation).join("attr_allow_any_host")), "0");
        let entries = fs::read_dir(self.subsystem(generation).join("allowed_hosts")).unwrap();
        entries.map(|entry| Nqn::parse(entry.unwrap().file_name().to_str().unwrap()).unwrap()).collect()
    }

    fn reboot(&self) -> Pool {
        fs::remove_dir_all(self.configfs.path()).unwrap();
        self.open()
    }
}

fn host(node: &str) -> Host {
    Host { node: NodeId::parse(node).unwrap(), nqn: nqn(node) }
}

fn attach(volume: &str, node: &str, generation: u64) -> Change {
    attach_host(volume, host(node), generation)
}

/// The ledger has the nodes a and b, too.
fn attach_host(volume: &str, host: Host, generation: u64) -> Change {
    let attached = ["a", "b", host.node.as_str()].map(|node| NodeId::parse(node).unwrap()).into();
    Change::Attach(
        spec(volume, MIB),
        ExportSpec {
            generation: Generation(generation),
            nqn: nqn(&generation.to_string()),
            host,
            attached,
            io_queues: None,
        },
    )
}

fn cut(volume: &str, node: &str, generation: u64) -> Change {
    Change::Cut(VolumeId::parse(volume).unwrap(), host(node).node, nqn(&generation.to_string()))
}

/// Makes a change with the next fence number.
fn make(pool: &Pool, change: &Change) -> Result<(), BackendError> {
    let next = FenceNumber::from_raw(pool.fence()?.raw() + 1);
    pool.change(next, change).map(|refused| assert_eq!(refused, None))
}

#[track_caller]
fn assert_refused(pool: &Pool, change: &Change, cause: &str) {
    let before = pool.exports(None);
    let error = make(pool, change).unwrap_err().to_string();
    assert!(error.contains(cause), "{error}");
    assert_eq!(pool.exports(None), before);
}

fn nqn(name: &str) -> Nqn {
    Nqn::parse(&format!("nqn.2026-12.example:{name}")).unwrap()
}

fn spec(name: &str, size_bytes: u64) -> DiskSpec {
    let volume = VolumeId::parse(name).unwrap();
    DiskSpec {
        has_legacy_name: false,
        is_preallocated: false,
        is_read_only: false,
        requester: Default::default(),
        volume,
        directory: AppliancePath::parse("/csi").unwrap(),
        size: ByteSize::exactly(size_bytes).unwrap(),
        nqn: nqn(name),
        nvme_port: 4420,
    }
}

fn number(term: u64, change: u64) -> FenceNumber {
    FenceNumber::from_raw(FenceNumber::of_term(term).unwrap().raw() + change)
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}

fn exists(pool: &Pool, spec: &DiskSpec) -> bool {
    pool.presence(&spec.volume, &spec.directory).unwrap() != Presence::Absent
}

#[test]
fn a_late_change_of_a_deposed_leader_is_refused() {
    let machine = Machine::new();
    let (old, new) = (machine.open(), machine.open());
    let volume = spec("pvc-1", MIB);
    assert_eq!(old.change(number(7, 1), &Change::Create(volume.clone())), Ok(None));
    new.raise_fence(number(8, 0)).unwrap();
    let removal = Change::Remove(volume.volume.clone(), volume.directory.clone(), Default::default());
    assert_eq!(old.change(number(7, 2), &removal), Ok(Some(number(8, 0))));
    assert!(exists(&new, &volume));
    // Nor does it lower the number.
    assert_eq!(old.raise_fence(number(7, 3)), Ok(number(8, 0)));
    assert_eq!(new.change(number(8, 1), &removal), Ok(None));
    assert!(!exists(&new, &volume));
}

/// Two leaders change one volume at once, in processes of their own. What the earlier one did last precedes the later term.
#[test]
fn changes_of_several_processes_do_not_overlap() {
    let machine = Machine::new();
    let volume = spec("pvc-1", MIB);
    thread::scope(|scope| {
        for term in 1..=4 {
            let (machine, volume) = (&machine, &volume);
            scope.spawn(move || {
                let pool = machine.open();
                pool.raise_fence(number(term, 0)).unwrap();
                for change in 1..=20 {
                    let next = match change % 2 {
                        1 => Change::Create(volume.clone()),
                        _ => Change::Remove(
                            volume.volume.clone(),
                            volume.directory.clone(),
                            Default::default(),
                        ),
                    };
                    pool.change(number(term, change), &next).unwrap();
                }
            });
        }
    });
    let pool = machine.open();
    assert_eq!(pool.fence(), Ok(number(4, 20)));
    assert!(!exists(&pool, &volume));
}

#[test]
fn an_export_is_open_only_to_its_host_and_ends_alone() {
    let machine = Machine::new();
    let pool = machine.open_attached();
    make(&pool, &attach("pvc-1", "b", 2)).unwrap();
    assert_eq!(machine.allowed_hosts(1), [nqn("a")]);
    make(&pool, &cut("pvc-1", "a", 1)).unwrap();
    assert!(!machine.subsystem(1).exists() && !machine.host("a").exists());
    assert_eq!(machine.allowed_hosts(2), [nqn("b")]);

    make(&pool, &attach_host("pvc-1", Host { nqn: nqn("reinstalled"), ..host("b") }, 2)).unwrap();
    assert_eq!(machine.allowed_hosts(2), [nqn("reinstalled")]);
}

/// As after the restore of a backup that is older than the attachment to node c.
#[test]
fn an_export_that_the_ledger_does_not_know_blocks_other_nodes_until_it_is_cut() {
    let machine = Machine::new();
    let pool = machine.open_attached();
    make(&pool, &attach("pvc-1", "c", 2)).unwrap();
    assert_refused(&pool, &attach("pvc-1", "b", 3), "storage-server cut pvc-1 c");
    assert!(pool.cut_by_operator(&spec("pvc-1", MIB).volume, &host("c").node).unwrap());
    make(&pool, &attach("pvc-1", "b", 3)).unwrap();
    assert_eq!([1, 2, 3].map(|generation| machine.subsystem(generation).exists()), [true, false, true]);
}

#[test]
fn a_damaged_volume_does_not_block_a_node_without_authentication() {
    let machine = Machine::new();
    let pool = machine.open_attached();
    make(&pool, &Change::Create(spec("pvc-2", MIB))).unwrap();
    make(&pool, &attach("pvc-2", "a", 2)).unwrap();
    fs::remove_file(machine.root.path().join("csi/pvc-1.img")).unwrap();
    make(&pool, &Change::Key(host("a"), KeyChange::Remove)).unwrap();
    assert_eq!(machine.allowed_hosts(2), [nqn("a")]);
}

#[test]
fn a_cut_ends_an_export_whose_record_was_deleted() {
    let machine = Machine::new();
    let pool = machine.open_attached();
    fs::remove_dir_all(machine.root.path().join(".rds-csi/exports/pvc-1")).unwrap();
    make(&pool, &cut("pvc-1", "a", 1)).unwrap();
    assert!(!machine.subsystem(1).exists());
}

#[test]
fn a_reboot_restores_all_exports_with_their_hosts() {
    let machine = Machine::new();
    let pool = machine.open_attached();
    for change in [
        Change::Create(spec("pvc-0", MIB)),
        attach("pvc-0", "a", 2),
        attach("pvc-1", "b", 3),
        cut("pvc-1", "b", 3),
    ] {
        make(&pool, &change).unwrap();
    }
    // A host drops a namespace whose UUID has changed.
    let kept = [machine.subsystem(1).join("namespaces/1/device_uuid"), machine.host("a").join("dhchap_key")];
    let before = kept.each_ref().map(|path| read(path));
    fs::remove_file(machine.root.path().join("csi/pvc-0.img")).unwrap();

    let pool = machine.reboot();
    assert!(pool.volumes().unwrap().iter().all(|disk| !disk.exported));
    assert_refused(&pool, &attach("pvc-1", "c", 4), "has not restored its exports");
    let restored = pool.restore().unwrap();
    assert!(restored.exports == 1 && restored.problems[0].contains("pvc-0.img is missing"), "{restored:?}");
    assert_eq!(machine.allowed_hosts(1), [nqn("a")]);
    assert_eq!(kept.each_ref().map(|path| read(path)), before);
    assert!(!machine.subsystem(3).exists(), "a cut export came back");
    make(&pool, &attach("pvc-1", "c", 4)).unwrap();
}

#[test]
fn a_subsystem_of_another_program_is_not_changed() {
    let machine = Machine::new();
    let model = machine.subsystem(2).join("attr_model");
    fs::create_dir_all(machine.subsystem(2).join("namespaces/1")).unwrap();
    fs::write(&model, "Linux\n").unwrap();
    let pool = machine.open_attached();
    assert_refused(&pool, &attach("pvc-1", "b", 2), "belongs to another program");
    make(&pool, &cut("pvc-1", "b", 2)).unwrap();
    assert_eq!(read(&model), "Linux\n");

    // If one of ours is taken over, there is no proof.
    fs::write(machine.subsystem(1).join("attr_model"), "Linux\n").unwrap();
    assert_refused(&pool, &cut("pvc-1", "a", 1), "belongs to another program");
}

#[test]
fn a_copy_of_a_pool_on_the_same_machine_leaves_the_exports_of_the_original_alone() {
    let (machine, directory) = (Machine::new(), tempfile::tempdir().unwrap());
    let original = machine.open_attached();
    let (from, to) = (machine.root.path().join("."), directory.path());
    assert!(std::process::Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
    let listen = ([0, 0, 0, 0], 4421).into();
    let copy = Pool::open(ServerConfig { directory: to.to_owned(), listen, ..machine.config.clone() })
        .unwrap()
        .auditing();
    let answer = format!("{:?}", copy.restore());
    assert!(answer.contains("another pool exports"), "{answer}");
    copy.stop().unwrap();
    assert!(original.exports(None).unwrap().iter().map(|export| export.is_offered).eq([true]));
}

#[test]
fn hosts_and_ports_of_another_program_are_not_changed() {
    let machine = Machine::new();
    let pool = machine.open_attached();
    fs::create_dir(machine.host("b")).unwrap();
    assert_refused(&pool, &attach("pvc-1", "b", 2), "another program on the server uses the host NQN");
    assert!(!machine.host("b").join("dhchap_key").exists());

    let transport = machine.configfs.path().join("ports/4420/addr_trtype");
    fs::write(&transport, "rdma").unwrap();
    assert_refused(&pool, &attach("pvc-1", "c", 2), "the port belongs to another program");
    assert_eq!(read(&transport), "rdma");
    assert_refused(
        &pool,
        &Change::Create(DiskSpec { nvme_port: 4421, ..spec("pvc-2", MIB) }),
        "nvmePort is 4421",
    );
}

#[test]
fn a_key_is_renewed_once_and_belongs_to_one_node() {
    let machine = Machine::new();
    let pool = machine.open_attached();
    let old = pool.host_login(&host("a")).unwrap().key.unwrap();
    assert!(!old.is_due);
    let renewal = Change::Key(host("a"), KeyChange::Renew(old.key.clone()));
    make(&pool, &renewal).unwrap();
    let new = read(&machine.host("a").join("dhchap_key"));
    assert_ne!(new, old.key.secret());
    make(&pool, &renewal).unwrap();
    assert_eq!(pool.host_login(&host("a")).unwrap().key.unwrap().key.secret(), new);

    let same_nqn = Host { nqn: nqn("a"), ..host("b") };
    pool.host_login(&same_nqn).unwrap_err();
    assert_refused(&pool, &attach_host("pvc-1", same_nqn, 2), "have the same host NQN");
}

#[test]
fn a_key_is_removed_only_if_authentication_is_not_required() {
    let machine = Machine::new();
    let pool = machine.open_attached();
    let strict = Pool::open(ServerConfig { require_authentication: true, ..machine.config.clone() })
        .unwrap()
        .auditing();
    let removal = Change::Key(host("a"), KeyChange::Remove);
    assert_refused(&strict, &removal, "require_authentication");
    make(&pool, &removal).unwrap();
    assert!(
        !pool.exports(None).unwrap()[0].is_authenticated && !machine.host("a").join("dhchap_key").exists()
    );
    assert_eq!(machine.allowed_hosts(1), [nqn("a")]);

    machine.reboot();
    assert_eq!(strict.restore().unwrap().exports, 0);
}

#[test]
fn promised_space_counts_whichever_process_promised_it() {
    let mut machine = Machine::new();
    machine.config.overcommit_percent = 50;
    let (one, other) = (machine.open(), machine.open());
    make(&one, &Change::Create(spec("pvc-1", 50 * MIB))).unwrap();
    make(&other, &Change::Create(spec("pvc-2", 50 * MIB))).unwrap();
    make(&other, &Change::Create(spec("pvc-3", 40 * MIB))).unwrap();
    for pool in [&other, &one] {
        std::assert_matches!(
            make(pool, &Change::Create(spec("pvc-4", 11 * MIB))),
            Err(BackendError::Full { .. })
        );
    }
    make(&one, &Change::Resize(spec("pvc-3", 50 * MIB))).unwrap();
    std::assert_matches!(make(&one, &Change::Create(spec("pvc-4", MIB))), Err(BackendError::Full { .. }));
}

#[test]
fn a_file_that_was_changed_by_hand_is_not_exported() {
    let machine = Machine::new();
    let pool = machine.open_attached();
    let (file, moved) = (machine.root.path().join("csi/pvc-1.img"), machine.root.path().join("moved"));
    fs::rename(&file, &moved).unwrap();
    fs::copy(&moved, &file).unwrap();
    assert_refused(&pool, &attach("pvc-1", "b", 2), "was replaced, and node a still uses the old one");
    fs::write(&file, "short").unwrap();
    assert_refused(&pool, &attach("pvc-1", "b", 2), "was truncated");
    fs::remove_file(&file).unwrap();
    symlink(&moved, &file).unwrap();
    assert_refused(&pool, &attach("pvc-1", "b", 2), "is not a regular file");
}

#[test]
fn a_mount_point_without_its_disk_is_not_an_empty_pool() {
    let machine = Machine::new();
    fs::remove_dir_all(machine.root.path().join(".rds-csi")).unwrap();
    assert!(Pool::open(machine.config.clone()).unwrap_err().to_string().contains("is not a pool"));
    assert_eq!(fs::read_dir(machine.root.path()).unwrap().count(), 0);
}

#[test]
fn the_check_names_all_problems_at_once() {
    let machine = Machine::new();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let keys = machine.root.path().join("authorized_keys");
    fs::write(&keys, "# a comment\nssh-ed25519 AAAA without a forced command\n").unwrap();
    let config = ServerConfig {
        directory: machine.root.path().join("missing"),
        listen: taken.local_addr().unwrap(),
        ..machine.config.clone()
    };
    let mut failed = storage_server::check(&config, &keys);
    failed.retain(|finding| finding.verdict == Verdict::Failed);
    assert_eq!(
        failed.iter().map(|finding| finding.subject).collect::<Vec<_>>(),
        ["file system", "pool", "port", "SSH key"]
    );
    assert!(failed[3].detail.contains("line 2"), "{failed:?}");
}

#[test]
fn a_file_that_somebody_removed_is_named_and_not_made_again() {
    let machine = Machine::new();
    let pool = machine.open();
    let volume = spec("pvc-1", MIB);
    pool.change(number(1, 1), &Change::Create(volume.clone())).unwrap();
    let file = machine.root.path().join("csi/pvc-1.img");
    fs::remove_file(&file).unwrap();
    for (change, next) in (2..).zip([Change::Create(volume.clone()), Change::Export(volume.clone())]) {
        let refused = pool.change(number(1, change), &next).unwrap_err();
        assert!(
            matches!(&refused, BackendError::Conflict { reason } if reason.contains("csi/pvc-1.img")),
            "{refused}"
        );
        assert!(!file.exists());
    }
    // The others are still listed, and the volume can be deleted.
    assert_eq!(pool.volumes().unwrap()[0].size_bytes, 0);
    pool.change(
        number(1, 9),
        &Change::Remove(volume.volume.clone(), volume.directory.clone(), Default::default()),
    )
    .unwrap();
    assert!(!exists(&pool, &volume));
}

#[test]
fn a_damaged_fence_number_stops_all_changes() {
    let machine = Machine::new();
    let pool = machine.open();
    fs::write(machine.root.path().join(".rds-csi/fence"), "").unwrap();
    let refused = pool.change(number(1, 1), &Change::Create(spec("pvc-1", MIB))).unwrap_err();
    assert!(refused.to_string().contains("cannot read the fence number"), "{refused}");
    assert!(!machine.root.path().join("csi").exists());
}
