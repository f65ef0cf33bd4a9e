//! Parses arbitrary text as an ID: it must not panic, and accepted text cannot end a quoted string in a
//! command.
#![no_main]

use types::{AppliancePath, HostAddress, NodeId, Nqn, VolumeId, VolumeName};

fn assert_harmless(text: &str, punctuation: &str) {
    assert!(text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c)));
    assert!(text.len() <= 255);
}

libfuzzer_sys::fuzz_target!(|text: &str| {
    let accepted = [
        VolumeId::parse(text).is_ok(),
        NodeId::parse(text).is_ok(),
        Nqn::parse(text).is_ok(),
        AppliancePath::parse(text).is_ok(),
        HostAddress::parse(text).is_ok(),
    ];
    if accepted.contains(&true) {
        assert_harmless(text, "._-:/");
    }
    // Commands get the ID that is derived from a name, and never the name.
    if let Ok(name) = VolumeName::parse(text) {
        assert_harmless(text, "._-+");
        assert_harmless(VolumeId::for_name(&name).as_str(), "-");
    }
});
