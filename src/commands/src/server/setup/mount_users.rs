//! Other programs that would keep the pool from being unmounted. The exports end before the unmount, so I/O would wait for them.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

/// The name of this program's processes. Set-up ends them, except itself.
const OWN_NAME: &str = "rds-csi";

pub(super) fn refuse(directory: &Path) -> Result<()> {
    let (directory, mut users) = (directory.canonicalize()?, Vec::new());
    for process in fs::read_dir("/proc")?.flatten() {
        let (id, path) = (process.file_name(), process.path());
        let Some(id) = id.to_str().and_then(|id| id.parse::<u32>().ok()) else { continue };
        let open = fs::read_dir(path.join("fd")).into_iter().flatten().flatten().map(|file| file.path());
        let is_inside = |link| fs::read_link(link).is_ok_and(|target| target.starts_with(&directory));
        if open.chain([path.join("cwd")]).any(is_inside)
            && let Ok(name) = fs::read_to_string(path.join("comm"))
            && (name.trim() != OWN_NAME || id == std::process::id())
        {
            users.push(format!("{} (process {id})", name.trim()));
        }
    }
    ensure!(
        users.is_empty(),
        "--pair-with: {} has to be unmounted, but is in use by {}; end that, or leave the directory",
        directory.display(),
        users.join(", ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_process_with_its_directory_or_a_file_there_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let [mut inside, mut writing] = [(); 2].map(|()| Command::new("cat"));
        inside.current_dir(&directory);
        writing.stdout(fs::File::create(directory.path().join("file")).unwrap());
        for mut command in [inside, writing] {
            let mut user = command.stdin(Stdio::piped()).spawn().unwrap();
            let error = refuse(directory.path()).unwrap_err().to_string();
            assert!(error.contains(&format!("(process {})", user.id())), "{error}");
            user.wait().unwrap();
        }
        refuse(tempfile::tempdir().unwrap().path()).unwrap();
    }
}
