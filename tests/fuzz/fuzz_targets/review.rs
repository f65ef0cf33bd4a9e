//! Parses arbitrary bytes as an AdmissionReview: it must not panic, and an accepted one has a UID for the answer.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    assert_ne!(observer::uid_of_review(data.to_vec()).as_deref(), Some(""));
});
