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

/// Finds the end of a key or a value in text that arrives in pieces. It does not check the syntax.
#[derive(Debug, Default)]
pub struct ValueEnd {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl ValueEnd {
    /// The position of the comma, colon or bracket that follows the value, if this piece has it.
    pub fn find(&mut self, piece: &[u8]) -> Option<usize> {
        let mut rest = piece;
        while let [byte, after @ ..] = rest {
            match *byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' => self.is_escaped = true,
                b'"' => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => {}
                b',' | b':' | b']' | b'}' if self.depth == 0 => return Some(piece.len() - rest.len()),
                b'[' | b'{' => self.depth += 1,
                b']' | b'}' => self.depth -= 1,
                _ => {}
            }
            rest = after;
        }
        None
    }
}

/// A copy without the members for which `is_unused(parent, key)` holds. `parent` is the key of the member's object, or of
/// the array around that object. `None` if the copy is too long or too deep, and for some errors of syntax.
pub fn without(json: &[u8], is_unused: fn(&str, &str) -> bool, max_bytes: usize) -> Option<Vec<u8>> {
    let (mut copy, mut parents, mut key, mut rest) = (Vec::<u8>::new(), Vec::<&str>::new(), "", json);
    while let [byte, after @ ..] = rest {
        let length = if *byte == b'"' { string_length(after) + 2 } else { 1 };
        let (token, following) = rest.split_at_checked(length)?;
        rest = following.trim_ascii_start();
        match (token, rest) {
            ([b'"', name @ .., b'"'], [b':', value @ ..]) => {
                key = std::str::from_utf8(name).ok()?;
                if is_unused(parents.last().copied()?, key) {
                    let end = value.get(ValueEnd::default().find(value)?..)?;
                    rest = end.trim_prefix(b",").trim_ascii_start();
                    continue;
                }
            }
            ([b'[' | b'{'], _) => parents.push(key),
            ([b']' | b'}'], _) => {
                key = parents.pop()?;
                // The last member may have been left out.
                copy.pop_if(|last| *last == b',');
            }
            _ => {}
        }
        if copy.len() + length > max_bytes || parents.len() > MAX_DEPTH {
            return None;
        }
        copy.extend_from_slice(token);
    }
    Some(copy)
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

    #[test]
    fn the_end_of_a_value_is_found_wherever_the_text_is_split() {
        for value in ["", "12", r#""a\",\\""#, r#"{"a":["}",{}],"b":1} "#] {
            let text = format!("{value},1]");
            for at in 0..text.len() {
                let ((first, second), mut end) = (text.as_bytes().split_at(at), ValueEnd::default());
                let found = end.find(first).or_else(|| Some(at + end.find(second)?));
                assert_eq!(found, Some(value.len()), "{value} at {at}");
            }
        }
    }

    #[test]
    fn unused_members_are_left_out_and_the_rest_is_limited() {
        for (json, expected) in [
            (r#"{"a":{"x":[1,"}"],"y":"x"},"x":2}"#, Some(r#"{"a":{"y":"x"},"x":2}"#)),
            (r#"{"a": [{"y": {}, "x" : 1, "x": 2 }, {"x": 3}]}"#, Some(r#"{"a":[{"y":{}},{}]}"#)),
            (r#"{"b":{"x":"more than the limit"}}"#, None),
            (r#"{"a":{"x":1"#, None),
            (r#"{"a\"#, None),
        ] {
            let copy = without(json.as_bytes(), |parent, key| parent == "a" && key == "x", 24);
            assert_eq!(copy.as_deref(), expected.map(str::as_bytes), "{json}");
        }
    }
}
