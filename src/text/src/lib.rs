//! Text from files in the encodings that editors use, from errors with their causes, for terminals, and for sizes and
//! durations.

pub mod json;
pub mod units;

use std::error::Error;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Maximum size of a text file, in bytes. The longest settings have a few thousand, and a bundle of all public
/// authorities has a quarter of it.
const MAX_BYTES: u64 = 1 << 20;
const UTF8_MARK: &[u8] = b"\xEF\xBB\xBF";

/// Reads a text file in UTF-8, or in UTF-16 as Windows editors save it, with or without a byte order mark.
pub fn read_text(path: &Path) -> io::Result<String> {
    read_text_from(File::open(path)?)
}

/// As [`read_text`], for a stream.
pub fn read_text_from(source: impl Read) -> io::Result<String> {
    decode_text(read(source)?)
}

/// As [`read_text`], for the content of a file. UTF-8 is not copied.
pub fn decode_text(bytes: Vec<u8>) -> io::Result<String> {
    decode(bytes).map_err(|_| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "the file is not text in UTF-8 or UTF-16: save it as UTF-8",
        )
    })
}

/// Reads a PEM file. Text between its blocks may have any encoding and is returned unchanged.
pub fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    Ok(decode(read(File::open(path)?)?).map_or_else(|bytes| bytes, String::into_bytes))
}

fn read(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(MAX_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_BYTES {
        return Err(io::Error::other(format!("the file has more than {MAX_BYTES} bytes")));
    }
    Ok(bytes)
}

/// The text with all control characters but line breaks escaped, so that it cannot control a terminal. JSON stays
/// valid and keeps its meaning.
pub fn printable(text: &str) -> String {
    let mut printable = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() && character != '\n' {
            printable += &format!("\\u{:04x}", u32::from(character));
        } else {
            printable.push(character);
        }
    }
    printable
}

/// Appends the causes of `error` to its description, except those that it mentions already.
pub fn with_causes(mut description: String, error: &dyn Error) -> String {
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        if !description.contains(&message) {
            description += ": ";
            description += &message;
        }
        cause = error.source();
    }
    description
}

/// The error returns the bytes.
fn decode(mut bytes: Vec<u8>) -> Result<String, Vec<u8>> {
    let utf16 = match bytes.as_slice() {
        [0xFF, 0xFE, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        // Without a byte order mark: these files begin with an ASCII character.
        [1..=0x7F, 0, ..] => decode_utf16(&bytes, u16::from_le_bytes),
        [0, 1..=0x7F, ..] => decode_utf16(&bytes, u16::from_be_bytes),
        _ => {
            if bytes.starts_with(UTF8_MARK) {
                bytes.drain(..UTF8_MARK.len());
            }
            return String::from_utf8(bytes).map_err(|error| error.into_bytes());
        }
    };
    utf16.ok_or(bytes)
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let characters = char::decode_utf16(pairs.iter().copied().map(unit));
    characters.collect::<Result<String, _>>().ok().filter(|_| rest.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_supported_encodings_give_the_same_text() {
        let text = "user = \"rds-csi\"\r\n# größer\n";
        let units = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        let saved = [
            text.as_bytes().to_vec(),
            [b"\xEF\xBB\xBF", text.as_bytes()].concat(),
            [b"\xFF\xFE".to_vec(), units(u16::to_le_bytes)].concat(),
            [b"\xFE\xFF".to_vec(), units(u16::to_be_bytes)].concat(),
            units(u16::to_le_bytes),
            units(u16::to_be_bytes),
        ];
        for bytes in saved {
            assert_eq!(decode(bytes).as_deref(), Ok(text));
        }
        for broken in [&b"\xFF\xFEa"[..], b"\xFF\xFE\x00\xD8", b"gr\xF6\xDFer"] {
            assert_eq!(decode(broken.to_vec()), Err(broken.to_vec()));
        }
    }

    #[test]
    fn an_error_is_described_with_its_causes() {
        #[derive(Debug)]
        struct Caused(&'static str, Option<Box<Caused>>);
        impl std::fmt::Display for Caused {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.0)
            }
        }
        impl Error for Caused {
            fn source(&self) -> Option<&(dyn Error + 'static)> {
                self.1.as_deref().map(|cause| cause as &dyn Error)
            }
        }
        let refused = Caused("refused", None);
        let error = Caused("not connected", Some(Box::new(Caused("connected", Some(Box::new(refused))))));
        assert_eq!(with_causes(error.to_string(), &error), "not connected: refused");
    }

    #[test]
    fn errors_say_why_a_file_cannot_be_read() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::write(&path, b"gr\xF6\xDFer").unwrap();
        assert!(read_text(&path).unwrap_err().to_string().contains("save it as UTF-8"));
        std::fs::write(&path, vec![b'#'; (1 << 20) + 1]).unwrap();
        assert!(read_text(&path).unwrap_err().to_string().contains("more than 1048576 bytes"));
        assert!(read_pem(&path).unwrap_err().to_string().contains("more than 1048576 bytes"));
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(printable("ä\x1b[2J\x07\r\u{9b}\nb"), "ä\\u001b[2J\\u0007\\u000d\\u009b\nb");
    }

    #[test]
    fn a_comment_in_a_pem_file_may_be_in_any_encoding() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ca.crt");
        for (saved, read) in [
            (&b"\xEF\xBB\xBF-----BEGIN"[..], &b"-----BEGIN"[..]),
            (b"Gr\xF6\xDFe\n-----BEGIN", b"Gr\xF6\xDFe\n-----BEGIN"),
        ] {
            std::fs::write(&path, saved).unwrap();
            assert_eq!(read_pem(&path).unwrap(), read);
        }
    }
}
