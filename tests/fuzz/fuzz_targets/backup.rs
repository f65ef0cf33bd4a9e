//! Restores arbitrary text with a correct checksum as a backup: it must not panic, and an accepted ledger is consistent.
#![no_main]

use sha2::{Digest, Sha256};

libfuzzer_sys::fuzz_target!(|text: &str| {
    let content = text.rsplit_once("\nsha256 ").map_or(text, |(content, _)| content).to_owned() + "\n";
    let sum: String = Sha256::digest(&content).iter().map(|byte| format!("{byte:02x}")).collect();
    let file = format!("{content}sha256 {sum}\n");
    if let Ok(ledger) = controller::rehearse_backup(file.as_bytes()) {
        assert!(ledger.violations().is_empty() && !ledger.is_restoring());
    }
});
