//! `storage/src/golden.rs` pins the bytes. These tests are about the choice of a layout, and about growth.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::named::{Message, decode_whole};
use crate::testing::*;
use crate::*;

/// The index of `Command::Named` in a positional encoding.
const NAMED_COMMAND: u8 = 39;

fn bytes(value: &impl Serialize) -> Vec<u8> {
    bincode::serialize(value).unwrap()
}

fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    bincode::deserialize(bytes).map_err(|error| error.to_string())
}

fn reopened(state: &State) -> State {
    read(&bytes(state)).unwrap()
}

fn at_version(version: u32) -> Ledger {
    let mut ledger = Ledger::default();
    ledger.apply(Command::SetClusterVersion { version });
    ledger
}

/// `V` has moved from a to b, and the history has lost the record of that.
fn moved_long_ago(version: u32) -> Ledger {
    let mut ledger = moved(version);
    for _ in 0..HISTORY_KEPT {
        ledger.grant("b", EXT4_RWO);
        ledger.unpublish("b");
    }
    ledger
}

fn moved(version: u32) -> Ledger {
    let mut ledger = at_version(version).and_volume();
    ledger.grant("a", EXT4_RWO);
    ledger.pass_seconds(60);
    ledger.grant("b", EXT4_RWO);
    ledger
}

/// With a migration, a pending cut, a snapshot, a clone, a replaced boot, a failure and a finding.
fn eventful(version: u32) -> Ledger {
    let mut ledger = at_version(version);
    ledger.apply(Command::SetApplianceCuts { enabled: true, appliance: Default::default() });
    let mut ledger = ledger.and_volume();
    let generation = ledger.connect("a", BLOCK_RWX);
    ledger.connect("b", BLOCK_RWX);
    let reason = CutReason::Operator { name: "ann".to_owned() };
    ledger.apply(Command::Cut { volume: volume(V), node: node("a"), generation, reason });
    ledger.reboot("a", "boot-1", "boot-2");
    let id = SnapshotId::parse("snapshot-1").unwrap();
    ledger.apply(Command::CreateSnapshot { id, volumes: [volume(V)].into(), reserved_percent: None });
    ledger.apply(Command::CreateVolume {
        id: volume("pvc-clone"),
        name: VolumeName::parse("pvc-clone").unwrap(),
        required: size(1),
        limit_bytes: None,
        parameters: parameters(),
        source: Some(Source::Volume(volume(V))),
        appliance: Default::default(),
        tenant: None,
    });
    ledger.create("pvc-gone", 1);
    ledger.apply(Command::DeleteVolume { volume: volume("pvc-gone"), claim: None });
    let finding = Some(Finding { severity: Severity::Error, message: "m".to_owned() });
    ledger.apply(Command::SetFinding { topic: Topic::Exports, finding, appliance: Default::default() });
    ledger
}

#[test]
fn a_snapshot_keeps_every_field() {
    for version in [6, 7] {
        for ledger in [eventful(version), moved(version), moved_long_ago(version)] {
            assert_eq!(reopened(&ledger.state), ledger.state, "version {version}");
        }
    }
}

#[test]
fn the_log_and_a_released_snapshot_give_the_same_state_of_version_7() {
    for (mut ledger, may_return) in [(moved(6), true), (moved_long_ago(6), false)] {
        let mut from_snapshot = reopened(&ledger.state);
        let raise = Command::SetClusterVersion { version: 7 };
        from_snapshot.apply(Entry { at: LedgerTime(0), command: raise.clone() });
        ledger.apply(raise);
        assert_eq!(bytes(&from_snapshot), bytes(&ledger.state));
        assert_eq!(from_snapshot.may_return_to(&volume(V), &node("a")), may_return);
    }
}

#[test]
fn from_version_7_on_no_decision_needs_the_history_or_a_problem() {
    let forget = |ledger: &mut Ledger| {
        let volume = ledger.state.volumes.get_mut(&volume(V)).unwrap();
        (volume.history, volume.problem) = Default::default();
        ledger.apply(Command::Tick);
    };
    let mut ledger = moved(7);
    forget(&mut ledger);
    assert!(ledger.state.may_return_to(&volume(V), &node("a")));

    let mut importing = at_version(7);
    importing.register("b", "boot-1", 0);
    let attachments = ledger.volume().attachments.clone();
    let found = Volume { attachments, ..Volume::new(volume(V), volume(V).to_name(), size(1), parameters()) };
    importing.apply(Command::AdoptVolume { volume: Box::new(found), from: "a test".to_owned() });
    forget(&mut importing);
    assert!(importing.volume().needs_publish(&node("b"), LedgerTime(u64::MAX)));

    let restore =
        |piece, volumes| Command::Restore { backup: "b".to_owned(), piece: Box::new(piece), volumes };
    let mut restoring = at_version(7);
    for piece in ledger.state.pieces(|_| true) {
        restoring.apply(restore(piece, None));
    }
    forget(&mut restoring);
    assert!(restoring.state.is_restoring());
    for _ in 0..2 {
        assert_eq!(restoring.apply(restore(State::default(), Some(1))), Response::Done);
        forget(&mut restoring);
    }
    assert!(!restoring.state.is_restoring() && restoring.state.may_return_to(&volume(V), &node("a")));
}

#[test]
fn a_command_is_named_exactly_if_it_needs_version_7() {
    let restore = |ledger: Ledger| {
        let piece = Box::new(ledger.state.pieces(|_| true).last().unwrap());
        Command::Restore { backup: "b".to_owned(), piece, volumes: None }
    };
    let adopt = |source| {
        let new = Volume::new(volume(V), volume(V).to_name(), size(1), parameters());
        Command::AdoptVolume { volume: Box::new(Volume { source, ..new }), from: "a test".to_owned() }
    };
    let rows = [
        (Command::Tick, 1),
        (Command::SetApplianceCuts { enabled: true, appliance: Default::default() }, 6),
        (
            Command::RecordPool {
                pool: PoolId::parse("p").unwrap(),
                replaces: None,
                appliance: Default::default(),
            },
            7,
        ),
        (adopt(None), 2),
        (adopt(Some(Source::Volume(volume(V)))), 7),
        (restore(moved(7)), 2),
        (restore(moved_long_ago(6)), 2),
        (restore(eventful(7)), 6),
        (restore(moved_long_ago(7)), 7),
    ];
    for (command, version) in rows {
        let encoded = bytes(&command);
        assert_eq!(
            (command.since_version(), encoded[0] == NAMED_COMMAND),
            (version, version == 7),
            "{command:?}"
        );
        assert_eq!(read(&encoded), Ok(command));
    }
}

#[test]
fn a_response_that_no_release_has_is_named() {
    let pool = PoolId::parse("p").unwrap();
    let response = Response::Refused(Refusal::OtherPool { known: pool.clone(), found: pool });
    assert!(String::from_utf8_lossy(&bytes(&response)).contains("OtherPool"));
    assert_eq!(read(&bytes(&response)), Ok(response));
}

#[test]
fn versions_without_a_release_are_refused() {
    for version in [0, 3, 4, 5, CLUSTER_VERSION + 1] {
        let refusal = UnsupportedVersion(version).to_string();
        let mut snapshot = bytes(&at_version(6).state);
        snapshot[..4].copy_from_slice(&version.to_le_bytes());
        assert_eq!(read::<State>(&snapshot), Err(refusal.clone()));
        for layout in [Layout::Oldest, Layout::Named] {
            let written = bytes(&InLayout(&Command::SetClusterVersion { version }, layout));
            assert_eq!(read::<Command>(&written), Err(refusal.clone()));
        }
    }
}

/// A later release, in which a node has a zone.
mod later {
    use super::super::frozen::{Frozen, frozen};
    use crate::{BootId, Nqn};

    pub(super) mod live {
        use crate::{BootId, Nqn, is_default};

        #[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        pub(crate) struct Node {
            pub(crate) boot: BootId,
            #[serde(default, skip_serializing_if = "is_default")]
            pub(crate) zone: Option<String>,
            pub(crate) host_nqn: Nqn,
            pub(crate) max_volumes: u32,
            pub(crate) message_count: u64,
        }
    }

    frozen! {
        struct Node { boot: BootId, host_nqn: Nqn, max_volumes: u32, message_count: u64 } added { zone };
    }
}

#[test]
fn a_type_can_gain_a_field() {
    use super::frozen::Frozen;
    let today = Ledger::with_volume().state.nodes()[&node("a")].clone();
    let named = rmp_serde::to_vec_named(&today).unwrap();
    let released = bytes(&super::v2::Node::freeze(&today).unwrap());

    let grown = decode_whole(&named, |decoder| later::live::Node::deserialize(decoder)).unwrap();
    assert_eq!((&grown.zone, &grown.host_nqn), (&None, &today.host_nqn), "bytes of version 7 open");
    assert_eq!(read::<later::Node>(&released).unwrap().thaw(), grown, "and so do released ones");
    assert_eq!(rmp_serde::to_vec_named(&grown).unwrap(), named, "an unset field changes no byte");
    assert_eq!(bytes(&later::Node::freeze(&grown).unwrap()), released);

    let in_zone = later::live::Node { zone: Some("east".to_owned()), ..grown };
    assert!(later::Node::freeze(&in_zone).is_none(), "the released layout would lose the field");
    let newer = rmp_serde::to_vec_named(&in_zone).unwrap();
    let refusal = decode_whole(&newer, |decoder| Node::deserialize(decoder)).unwrap_err();
    assert!(refusal.to_string().contains("unknown field `zone`"), "{refusal}");
}

/// The JSON pointers of all objects in `value`.
fn objects(value: &Value, at: String, found: &mut Vec<String>) {
    if let Some(fields) = value.as_object() {
        fields.iter().for_each(|(name, field)| objects(field, format!("{at}/{name}"), found));
        found.push(at);
    } else if let Some(items) = value.as_array() {
        items.iter().enumerate().for_each(|(index, item)| objects(item, format!("{at}/{index}"), found));
    }
}

#[test]
fn an_unknown_field_is_refused_everywhere() {
    let whole = serde_json::to_value(NamedPiece(eventful(7).state)).unwrap();
    assert_eq!(NamedPiece::deserialize(&whole).unwrap().0, eventful(7).state);
    let mut places = Vec::new();
    objects(&whole, String::new(), &mut places);
    assert!(places.len() > 40, "{places:?}");
    for place in places {
        let mut grown = whole.clone();
        grown.pointer_mut(&place).unwrap()["unknown"] = true.into();
        assert!(NamedPiece::deserialize(&grown).is_err(), "{place} accepts an unknown field");
    }
}

#[test]
fn damaged_named_bytes_are_refused() {
    let encoded = eventful(7).volume().encode().unwrap();
    for end in 0..encoded.len() {
        assert!(Volume::decode(&encoded[..end]).is_err(), "{end} bytes");
    }
    let longer = [&encoded[..], &[0xc2]].concat();
    assert!(Volume::decode(&longer).unwrap_err().to_string().contains("bytes follow"));
    // A list and a text of 4 GiB without content, and lists in lists.
    for hostile in
        [&b"\x81\xa7history\xdd\xff\xff\xff\xff"[..], b"\x81\xa2id\xdb\xff\xff\xff\xff", &[0x91; 100_000]]
    {
        assert!(Volume::decode(hostile).is_err() && Command::decode(hostile).is_err());
    }
}

/// What releases had a command of their own for.
fn twins(mode: AttachmentMode, parameters: VolumeParameters, appliance: &str) -> [Command; 7] {
    let publish = |exported, is_returning| {
        let (volume, node, observed) = (volume("v"), node("a"), Observed::default());
        Command::Publish { volume, node, mode, observed, exported, is_returning }
    };
    let create = |source| Command::CreateVolume {
        id: volume("v"),
        name: volume("v").to_name(),
        required: size(1),
        limit_bytes: None,
        parameters: parameters.clone(),
        source,
        appliance: ApplianceName::parse(appliance).unwrap(),
        tenant: None,
    };
    let (id, volumes) = (SnapshotId::parse("s").unwrap(), [volume("v")].into());
    [
        publish(None, false),
        publish(Some(Generation(2)), false),
        publish(None, true),
        create(None),
        create(Some(Source::Volume(volume("v")))),
        Command::CreateSnapshot { id, volumes, reserved_percent: Some(10) },
        Command::Unpublish {
            volume: volume("v"),
            node: None,
            require_proof: true,
            only_if_disconnected: true,
        },
    ]
}

/// Checks that a replica reads the same entry, and stores and sends the same bytes. Returns the bytes of the command.
fn replicated(command: &Command, layout: Layout) -> Vec<u8> {
    let entry = InLayout(Entry { at: LedgerTime(1), command: command.clone() }, layout);
    let received: InLayout<Entry> = read(&bytes(&entry)).unwrap();
    assert_eq!((&received, bytes(&received)), (&entry, bytes(&entry)));
    let forwarded = bytes(&InLayout(command, layout));
    assert_eq!(bytes(&entry)[size_of::<LedgerTime>()..], forwarded);
    forwarded
}

#[test]
fn below_version_8_a_command_has_the_variant_and_the_version_of_its_release() {
    let raises = [2, 6, 8].map(|version| Command::SetClusterVersion { version });
    let commands = twins(BLOCK_RWX, parameters(), "default").into_iter().chain(raises);
    let found = commands
        .map(|command| (replicated(&command, at_version(7).state.layout())[0], command.since_version()));
    let named = (NAMED_COMMAND, 7);
    let expected = [(11, 1), (37, 6), named, (2, 1), (29, 6), named, (38, 6), (1, 1), (23, 1), (23, 1)];
    assert_eq!(Vec::from_iter(found), expected);
}

#[test]
fn below_version_8_a_named_command_has_the_bytes_of_0_3_0() {
    let fnv = |bytes: Vec<u8>| {
        let add = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, add)
    };
    let readers = AttachmentMode { access_mode: AccessMode::MultiNodeReaderOnly, ..BLOCK_RWX };
    let [.., read_only, _, _] =
        twins(readers, VolumeParameters { is_read_only: true, ..parameters() }, "default");
    let hashes = [
        0x1abe_c11f_1eb3_8a97,
        0xfd64_d702_1305_bfc5,
        0xbbc8_eb85_db78_7dce,
        0xbf36_6cc7_49d5_8839,
        0xc523_d352_a48f_1cbb,
        0xf2be_ebfe_a083_f8d1,
        0x3ad8_c7a1_d054_54c6,
    ];
    for (command, hash) in [read_only].into_iter().chain(twins(readers, parameters(), "fast")).zip(hashes) {
        let found = (fnv(replicated(&command, Layout::Oldest)), command.since_version());
        assert_eq!(found, (hash, 7), "{command:?}");
    }
}

#[test]
fn from_version_8_on_every_command_and_response_is_named() {
    let layout = at_version(8).state.layout();
    let pieces =
        [6, 7, 8].into_iter().flat_map(|version| Vec::from_iter(eventful(version).state.pieces(|_| true)));
    let restores = pieces.map(|piece| Command::Restore {
        backup: "b".to_owned(),
        piece: Box::new(piece),
        volumes: None,
    });
    let adopt =
        Command::AdoptVolume { volume: Box::new(moved(6).volume().clone()), from: "a test".to_owned() };
    for command in
        twins(BLOCK_RWX, parameters(), "default").into_iter().chain(restores).chain([Command::Tick, adopt])
    {
        assert_eq!(
            replicated(&command, layout),
            bytes(&(u32::from(NAMED_COMMAND), command.encode().unwrap()))
        );
    }
    let written = bytes(&InLayout(&Response::Done, layout));
    assert!(written.ends_with(b"Done") && read(&written) == Ok(Response::Done));
    assert_eq!(bytes(&InLayout(&Response::Done, at_version(7).state.layout())), [0; 4]);
}

#[test]
fn fields_that_no_release_could_combine_need_version_8() {
    let (id, observed, exported) = (volume(V), Observed::default(), Some(Generation(1)));
    for command in [
        Command::Publish {
            volume: id,
            node: node("a"),
            mode: BLOCK_RWX,
            observed,
            exported,
            is_returning: true,
        },
        Command::Unpublish {
            volume: volume(V),
            node: None,
            require_proof: false,
            only_if_disconnected: true,
        },
    ] {
        assert_eq!((replicated(&command, Layout::Oldest)[0], command.since_version()), (NAMED_COMMAND, 8));
    }
}

#[test]
fn a_released_piece_that_is_too_large_with_names_loses_only_its_oldest_records() {
    let piece = moved(6).state.pieces(|_| true).last().unwrap();
    let size = |piece: &State| {
        let restore =
            Command::Restore { backup: "b".to_owned(), piece: Box::new(piece.clone()), volumes: None };
        replicated(&restore, Layout::Named).len()
    };
    assert_eq!(piece.clone().shortened(|_| true).as_ref(), Some(&piece));
    assert_eq!(piece.clone().shortened(|_| false), None);
    let shorter = piece.clone().shortened(|shorter| size(shorter) < size(&piece)).unwrap();
    let mut expected = piece.volumes()[&volume(V)].clone();
    expected.history.pop_front();
    assert_eq!(shorter.volumes()[&volume(V)], expected);
}
