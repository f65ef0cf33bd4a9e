//! Each place where a controller parses input is listed here, with what bounds its memory.

use std::fs;

use crate::{before_tests, expect_none, output_of, root};

const DIRECTORIES: &[&str] = &[
    "proto",
    "src/backend/src",
    "src/bounded-http/src",
    "src/controller/src",
    "src/csi/src",
    "src/observer/src",
    "src/replica/src",
];

/// Parsers, and the calls of the Kubernetes client that read an answer.
const PARSERS: &[&str] = &[
    "serde_json::from_",
    "serde_json::Deserializer",
    "toml::from_",
    "rmp_serde::",
    "bincode::",
    "::decode(",
    "Api<",
    "Api::",
    ".request(",
    ".request::<",
    ".request_text(",
    ".request_stream(",
    ".request_status",
    ".request_events",
    "DEFAULT_CODEC)",
];

/// A file, its number of [`PARSERS`], and their bound or their trusted sender.
const KNOWN: &[(&str, usize, &str)] = &[
    ("proto/build.rs", 2, "CSI sidecars, replicas and operators; the size of a message is limited"),
    ("proto/src/codec.rs", 1, "MAX_FIELDS"),
    ("proto/src/codec/lists.rs", 1, "MAX_ENTRIES"),
    ("src/backend/src/routeros/parse/json.rs", 1, "LIMITS"),
    ("src/bounded-http/src/lib.rs", 1, "a method named `request`, which is not the client's"),
    ("src/controller/src/config/mod.rs", 1, "the administrator's settings"),
    ("src/controller/src/migrations/reaper/mod.rs", 1, "a method named `request`, which is not the client's"),
    ("src/controller/src/pools/descriptions.rs", 1, "MAX_DESCRIPTION_BYTES"),
    ("src/controller/src/restore/survey.rs", 1, "MAX_DESCRIPTION_BYTES"),
    ("src/controller/src/restore/backup.rs", 1, "an operator's file, in pieces of limited size"),
    ("src/controller/src/restore/mod.rs", 1, "calls backup.rs"),
    ("src/controller/src/restore/objects/parse.rs", 1, "json::Limits"),
    ("src/controller/src/csi_service/trash.rs", 1, "MAX_LABEL_BYTES"),
    ("src/observer/src/events.rs", 2, "the driver's own events"),
    ("src/observer/src/facts/details.rs", 2, "MAX_DETAILS_BYTES, MAX_USE_BYTES"),
    ("src/observer/src/labels.rs", 1, "one Node, which no tenant writes"),
    ("src/observer/src/objects/claim.rs", 1, "MAX_IDENTITY_BYTES"),
    ("src/observer/src/reader.rs", 3, "LIMITS"),
    ("src/observer/src/secrets.rs", 3, "the driver's own objects"),
    ("src/observer/src/tokens.rs", 2, "the review of a token of MAX_TOKEN_BYTES"),
    ("src/observer/src/webhook/review.rs", 1, "json::Limits"),
    ("src/replica/src/transport/codec.rs", 3, "other replicas; MAX_MESSAGE_BYTES"),
    ("src/replica/src/leader/forward.rs", 1, "other replicas; MAX_MESSAGE_BYTES"),
    ("src/replica/src/transport/network.rs", 1, "other replicas; MAX_MESSAGE_BYTES"),
    ("src/replica/src/transport/service.rs", 2, "other replicas; MAX_MESSAGE_BYTES"),
];

fn count_parsers(source: &str) -> usize {
    let lines = before_tests(source).lines().filter(|line| !line.trim_start().starts_with("//"));
    lines.map(|line| PARSERS.iter().map(|parser| line.matches(*parser).count()).sum::<usize>()).sum()
}

#[test]
fn each_parser_of_a_controller_has_a_known_bound() {
    let mut arguments = vec!["ls-files", "--cached", "--others", "--exclude-standard"];
    arguments.extend_from_slice(DIRECTORIES);
    let listed = output_of("git", &arguments, &root());
    let mut expected: Vec<(&str, usize, &str)> = KNOWN.to_vec();
    for path in listed.lines().filter(|path| path.ends_with(".rs") && !path.contains("/tests")) {
        if KNOWN.iter().all(|known| known.0 != path) {
            expected.push((path, 0, "no bound"));
        }
    }
    let mut mistakes = Vec::new();
    for (path, count, bound) in expected {
        let found = count_parsers(&fs::read_to_string(root().join(path)).unwrap_or_default());
        if found != count {
            mistakes.push(format!("{path}: {found} parsers, but {count} are known ({bound})"));
        }
    }
    expect_none(
        "read Kubernetes through src/observer/src/reader.rs, limit other input before it is parsed, and update KNOWN",
        &mistakes,
    );
}

#[test]
fn a_new_parser_is_detected() {
    assert_eq!(count_parsers("Api::all(client);\n// Api::all\nserde_json::from_slice(body);\n"), 2);
}
