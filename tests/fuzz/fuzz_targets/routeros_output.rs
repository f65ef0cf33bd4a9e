//! Parses arbitrary bytes as the appliance's output: it must not panic, and only `[]` is an empty list.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    if let Ok((0, _)) = backend::fuzzing::parse_output(data) {
        let text: String = String::from_utf8_lossy(data).split_whitespace().collect();
        assert_eq!(text, "[]");
    }
});
