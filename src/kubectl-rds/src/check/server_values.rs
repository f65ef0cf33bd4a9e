//! Values that a server has printed. A compromised one could add others, such as the image of the privileged node plugin.

use std::path::Path;

use serde_json::Value;

use super::report::{Status, Verdict};

/// The manual's name for the output of `storage-server setup`.
const FILE: &str = "server.yaml";
/// What that command writes for an appliance.
const OF_SETUP: [&str; 7] = ["kind", "address", "pair.servers", "sshPort", "sshUser", "nvmePort", "hostKeys"];
const REMEDY: &str = "Read the file before Helm gets it. Keep your own values in another file.";

/// A warning if the file has the name or the form of a server's output, and more than that in it.
pub(super) fn judge(file: &Path, content: &str) -> Option<Verdict> {
    let has_form = content.starts_with("appliance") && content.contains("hostKeys: |");
    if !has_form && !file.ends_with(FILE) {
        return None;
    }
    let mut found = Vec::new();
    match serde_saphyr::from_multiple::<Value>(content) {
        // Parsers of YAML disagree on which other characters end a line.
        Ok(documents) if content.is_ascii() => {
            for document in &documents {
                add_paths("", document, &mut found);
            }
        }
        Ok(_) | Err(_) => found.push("text".to_owned()),
    }
    found.retain(|path| !is_of_setup(path));
    let message =
        format!("{} has {} that `storage-server setup` never writes", file.display(), found.join(", "));
    (!found.is_empty()).then(|| Status::Warning.with(message, REMEDY))
}

fn add_paths(prefix: &str, table: &Value, paths: &mut Vec<String>) {
    for (key, value) in table.as_object().into_iter().flatten() {
        if value.is_object() {
            add_paths(&format!("{prefix}{key}."), value, paths);
        } else {
            paths.push(format!("{prefix}{key}"));
        }
    }
}

fn is_of_setup(path: &str) -> bool {
    let of_named = path.strip_prefix("appliances.").and_then(|rest| rest.split_once('.')).map(|(_, key)| key);
    path.strip_prefix("appliance.").or(of_named).is_some_and(|key| OF_SETUP.contains(&key))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAIR: &str =
        "appliance:\n  kind: linux\n  address: a\n  pair:\n    servers: [b, c]\n  hostKeys: |\n    key\n";
    const NAMED: &str =
        "appliances:\n  fast:\n    sshPort: 2\n    sshUser: u\n    nvmePort: 1\n    hostKeys: |\n      key\n";
    const IMAGE: &str = "image: {repository: other}\n";

    #[test]
    fn a_servers_file_may_have_only_what_setup_writes() {
        for (file, content) in [(FILE, PAIR), ("fast.yaml", NAMED), ("my-values.yaml", IMAGE)] {
            assert_eq!(judge(Path::new(file), content), None, "{content}");
        }
        for (file, content, named) in [
            ("in/server.yaml", IMAGE.to_owned(), "image.repository"),
            (FILE, format!("{PAIR}---\n{IMAGE}"), "image.repository"),
            (FILE, format!("{PAIR}#\u{2028}{IMAGE}"), "has text"),
            ("fast.yaml", format!("{NAMED}    secretName: other\n"), "appliances.fast.secretName"),
        ] {
            let verdict = judge(Path::new(file), &content).unwrap();
            assert!(verdict.status == Status::Warning && verdict.message.contains(named), "{verdict:?}");
        }
    }
}
