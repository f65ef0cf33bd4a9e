//! Compiles the `.proto` files to Rust, without `protoc`.

use std::error::Error;
use std::path::Path;
use std::{env, fs};

use protox::prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

/// Foreign protocols. RPCs that the driver does not implement return UNIMPLEMENTED.
const FOREIGN: &[&str] = &["csi.proto"];
/// The driver's own protocols. The compiler requires an implementation of each RPC.
const OWN: &[&str] = &["peer.proto", "leader.proto", "operator.proto"];
/// Own protocols with long lists, from a sender that must not be able to exhaust a controller.
const STORAGE: &[&str] = &["storage.proto"];
/// Own protocols of which a controller has thousands of open streams.
const OWN_WITH_MANY_STREAMS: &[&str] = &["node.proto"];

/// The messages that the kubectl plugin reads from `ctl -o json`, in which a field may be missing or unknown.
const READ_BY_PLUGIN: &[&str] = &[
    "Appliance",
    "Attachment",
    "EarlyRemoval",
    "Finding",
    "ListNodesReply",
    "ListOrphansReply",
    "ListSnapshotsReply",
    "ListTrashReply",
    "Migration",
    "Names",
    "Node",
    "Orphan",
    "Pair",
    "PairServer",
    "PairVerification",
    "PoolSurvey",
    "Problem",
    "Record",
    "ReplicaStatus",
    "RestoreReply",
    "RollbackReply",
    "RolledBack",
    "Snapshot",
    "SnapshotNames",
    "Space",
    "StatusReply",
    "SurveyPoolsReply",
    "SurveyedExport",
    "SurveyedVolume",
    "TakeInReply",
    "TakeInRow",
    "TrashEntry",
    "UndeleteReply",
    "UndeleteSnapshotReply",
    "Volume",
];

const DESERIALIZE: &str = "#[derive(::serde::Deserialize)] #[serde(default)]";
const ONLY_IF_SET: &str = "#[serde(skip_serializing_if = \"Option::is_none\")]";

const DEFAULT_CODEC: &str = "tonic_prost::ProstCodec";
const SMALL_BUFFERS_CODEC: &str = "crate::codec::SmallBuffers";
const LONG_LISTS_CODEC: &str = "crate::codec::LongLists";

fn main() -> Result<(), Box<dyn Error>> {
    for file in FOREIGN.iter().chain(OWN).chain(STORAGE).chain(OWN_WITH_MANY_STREAMS) {
        println!("cargo::rerun-if-changed={file}");
    }
    compile(FOREIGN, true, DEFAULT_CODEC)?;
    compile(OWN, false, DEFAULT_CODEC)?;
    compile(STORAGE, false, LONG_LISTS_CODEC)?;
    write_shapes()?;
    compile(OWN_WITH_MANY_STREAMS, false, SMALL_BUFFERS_CODEC)
}

/// Tells `src/codec/lists.rs` where the messages have lists, so that a new one is limited too.
fn write_shapes() -> Result<(), Box<dyn Error>> {
    let pool = DescriptorPool::from_file_descriptor_set(protox::compile(STORAGE, ["."])?)?;
    let mut lines = Vec::new();
    for message in pool.all_messages().filter(|message| message.parent_message().is_none()) {
        let (name, shape) = (message.name(), shape_of(&message));
        lines.push(format!("impl Shaped for crate::storage::v1::{name} {{ const SHAPE: Shape = {shape}; }}"));
    }
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join("shapes.rs"), lines.join("\n"))?)
}

fn shape_of(message: &MessageDescriptor) -> String {
    let mut fields = Vec::new();
    for field in message.fields() {
        let form = match (field.kind(), field.is_list() || field.is_map()) {
            (Kind::Message(inner), true) => format!("List({})", shape_of(&inner)),
            (Kind::Message(inner), false) => format!("Message({})", shape_of(&inner)),
            (Kind::String | Kind::Bytes, true) => "List(&[])".to_owned(),
            (_, true) => "Numbers".to_owned(),
            (_, false) => continue,
        };
        fields.push(format!("({}, Field::{form})", field.number()));
    }
    format!("&[{}]", fields.join(", "))
}

fn compile(files: &[&str], default_stubs: bool, codec: &str) -> Result<(), Box<dyn Error>> {
    let descriptors = protox::compile(files, ["."])?;
    // The specification's comments have indented text, which rustdoc would take for Rust.
    let mut config = tonic_prost_build::Config::new();
    config.disable_comments([".csi.v1"]);
    let mut builder = tonic_prost_build::configure();
    for message in READ_BY_PLUGIN {
        builder = builder.message_attribute(format!(".rdscsi.operator.v1.{message}"), DESERIALIZE);
    }
    builder
        // Ordered maps: equal requests have equal encodings, and parameters have the same order everywhere.
        .btree_map(".")
        // `ctl -o json` prints the operator protocol's messages with these field names.
        .message_attribute(".rdscsi.operator.v1", "#[derive(::serde::Serialize)]")
        .field_attribute(".rdscsi.operator.v1.Attachment.export", ONLY_IF_SET)
        .field_attribute(".rdscsi.operator.v1.Appliance.pair", ONLY_IF_SET)
        .field_attribute(".rdscsi.operator.v1.Pair.verification", ONLY_IF_SET)
        .field_attribute(".rdscsi.operator.v1.Volume.source", ONLY_IF_SET)
        .field_attribute(".rdscsi.operator.v1.Volume.written_bytes", ONLY_IF_SET)
        .field_attribute(".rdscsi.operator.v1.Volume.names", ONLY_IF_SET)
        .field_attribute(".rdscsi.operator.v1.Volume.rolling_back_to", ONLY_IF_SET)
        .field_attribute(".rdscsi.operator.v1.Snapshot.names", ONLY_IF_SET)
        .field_attribute(".rdscsi.operator.v1.Migration.names", ONLY_IF_SET)
        .field_attribute(".rdscsi.operator.v1.Attachment.usage", ONLY_IF_SET)
        .field_attribute(".rdscsi.operator.v1.Attachment.usage_code", ONLY_IF_SET)
        .field_attribute(".rdscsi.operator.v1.ListVolumesReply.next", ONLY_IF_SET)
        .generate_default_stubs(default_stubs)
        .codec_path(codec)
        .emit_rerun_if_changed(false)
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}
