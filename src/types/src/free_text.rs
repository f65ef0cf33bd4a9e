//! Text that the ledger stores, and that no rule reads.

/// Longest free text in the ledger, in characters.
pub const MAX_TEXT_CHARS: usize = 256;

/// Keeps the first [`MAX_TEXT_CHARS`] characters.
pub fn truncate(mut text: String) -> String {
    if let Some((end, _)) = text.char_indices().nth(MAX_TEXT_CHARS) {
        text.truncate(end);
    }
    text
}
