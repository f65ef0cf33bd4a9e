//! Measures JSON before it is parsed. A parser needs many bytes of memory for a value of two bytes, and quotes a whole
//! string in its error, so a limit on the size alone does not bound its memory.

/// As deep as `serde_json` parses. It has no limit for the values that it skips.
const MAX_DEPTH: usize = 128;

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Elements of all arrays and members of all objects. An empty array or object counts as one.
    pub values: usize,
    /// Of one string, with its escapes.
    pub string_bytes: usize,
}

impl Limits {
    /// Allocates nothing, and does not check the syntax. The error completes a sentence about the text.
    pub fn check(self, json: &[u8]) -> Result<(), String> {
        let (mut values, mut depth, mut rest) = (0, 0_usize, json);
        while let [byte, after @ ..] = rest {
            rest = after;
            match byte {
                b'"' => {
                    let length = string_length(rest);
                    if length > self.string_bytes {
                        return Err(format!("has a string of more than {} bytes", self.string_bytes));
                    }
                    rest = rest.get(length + 1..).unwrap_or_default();
                }
                b',' => values += 1,
                b'[' | b'{' => (values, depth) = (values + 1, depth + 1),
                b']' | b'}' => depth = depth.saturating_sub(1),
                _ => continue,
            }
            if values > self.values {
                return Err(format!("has more than {} values", self.values));
            }
            if depth > MAX_DEPTH {
                return Err(format!("is nested more than {MAX_DEPTH} deep"));
            }
        }
        Ok(())
    }
}

/// The number of bytes before the closing quote.
fn string_length(json: &[u8]) -> usize {
    let mut length = 0;
    while length < json.len() && json[length] != b'"' {
        length += if json[length] == b'\\' { 2 } else { 1 };
    }
    length
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_strings_and_depth_are_limited() {
        let check = |json: &str| Limits { values: 3, string_bytes: 6 }.check(json.as_bytes());
        for json in ["", "[1,2,3]", r#"{"a":[1,2]}"#, r#"["[,\",{"]"#, r#"["\\",2,3]"#, "]]\"\\"] {
            assert_eq!(check(json), Ok(()), "{json}");
        }
        for (json, why) in [
            ("[1,2,3,4]", "more than 3 values"),
            ("[{},{}]", "more than 3 values"),
            (r#"["\\",2,3,4]"#, "more than 3 values"),
            (r#""1234567""#, "more than 6 bytes"),
            (r#""123\"567"#, "more than 6 bytes"),
        ] {
            assert!(check(json).unwrap_err().contains(why), "{json}");
        }
        let nested = |depth| Limits { values: usize::MAX, string_bytes: 0 }.check(&b"[".repeat(depth));
        assert!(nested(MAX_DEPTH).is_ok() && nested(MAX_DEPTH + 1).is_err());
    }
}
