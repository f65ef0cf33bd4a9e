//! Parses arbitrary text as the kernel's table of mounts: it must not panic, and no line is left out.
#![no_main]

libfuzzer_sys::fuzz_target!(|text: &str| {
    if let Ok(mounts) = node::count_mounts(text) {
        assert_eq!(mounts, text.lines().count());
    }
});
