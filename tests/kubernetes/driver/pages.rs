//! Runs the commands that a page prints.

use std::collections::VecDeque;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Instant;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use tests::tools;

use crate::cluster::program::{built, run, tree};
use crate::cluster::{COMMAND_S, Cluster, elapsed_since};

/// The pages' name for the chart in the registry, and the same chart as a file.
const CHART: (&str, &str) = (" CHART ", " target/install/rds-csi.tgz ");

/// A page's comments `<!-- END prints TEXT -->`: the output of each command that ends with END has to contain TEXT.
fn expectations(page: &str) -> Vec<(&str, &str)> {
    let comments = page.lines().filter_map(|line| line.strip_prefix("<!-- ")?.strip_suffix(" -->"));
    comments.filter_map(|comment| comment.split_once(" prints ")).collect()
}

/// The `sh` blocks below one heading of a page that have not run yet.
pub(crate) struct Section<'a> {
    cluster: &'a Cluster,
    blocks: VecDeque<String>,
}

impl Section<'_> {
    /// Returns the block's output.
    pub(crate) fn run_next(&mut self) -> Result<String> {
        let (block, begun) =
            (self.blocks.pop_front().context("the section has no more commands")?, Instant::now());
        let printed = self.cluster.shell_aloud(&block)?;
        self.cluster.print(&format!("that took {}", elapsed_since(begun)));
        Ok(printed)
    }

    pub(crate) fn run_rest(mut self) -> Result<()> {
        (0..self.blocks.len().max(1)).try_for_each(|_| self.run_next().map(drop))
    }
}

impl Cluster {
    /// With values for the section's placeholders.
    pub(crate) fn section(&self, page: &str, heading: &str, values: &[(&str, &str)]) -> Result<Section<'_>> {
        let text = fs::read_to_string(tree().join(page))?;
        let section = text.split("\n## ").find_map(|section| section.strip_prefix(heading));
        let section = section.with_context(|| format!("{page} has no section {heading:?}"))?.to_owned();
        let section = values
            .iter()
            .chain(&[CHART])
            .fold(section, |text, (placeholder, value)| text.replace(placeholder, value));
        let blocks = section.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
        Ok(Section { cluster: self, blocks: blocks.map(str::to_owned).collect() })
    }

    /// Runs each line of the page's `sh` blocks, and returns their number. A block whose fence has more words, such as
    /// `sh needs-cdi`, is left out.
    pub(crate) fn run_page(&self, page: &str) -> Result<usize> {
        let (text, begun) = (
            fs::read_to_string(tree().join(page))?
                .replace("\\\n", " ")
                .replace("|\n  ", "| ")
                .replace(CHART.0, CHART.1),
            Instant::now(),
        );
        let blocks = text.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
        let lines: Vec<&str> = blocks.flat_map(str::lines).collect();
        ensure!(!lines.is_empty(), "{page} has no commands");
        let expectations = expectations(&text);
        for &(end, _) in &expectations {
            ensure!(lines.iter().any(|line| line.ends_with(end)), "{page}: no command ends with `{end}`");
        }
        for line in &lines {
            let printed = self.shell_aloud(line).with_context(|| page.to_owned())?;
            for &(end, expected) in &expectations {
                let is_met = !line.ends_with(end) || printed.contains(expected);
                ensure!(is_met, "{page}: `{line}` printed {printed}");
            }
        }
        self.print(&format!("the {} commands of {page} ran in {}", lines.len(), elapsed_since(begun)));
        Ok(lines.len())
    }

    /// Makes `name` a command of [`Self::shell`] that runs `script`.
    pub(crate) fn define_command(&self, name: &str, script: &str) -> Result<()> {
        let directory = self.directory.join("bin");
        fs::create_dir_all(&directory)?;
        fs::write(directory.join(name), format!("#!/bin/sh\n{script}\n"))?;
        Ok(fs::set_permissions(directory.join(name), fs::Permissions::from_mode(0o755))?)
    }

    /// Lets the pages' `helm` find the installed chart, and gives it loop devices.
    pub(crate) fn define_helm(&self) -> Result<()> {
        let (helm, renderer) = (tools::helm()?, tree().join("tests/kubernetes/use-loop-devices"));
        let (helm, renderer) = (helm.display(), renderer.display());
        self.define_command(
            "helm",
            &format!("case $1 in install | upgrade) set -- \"$@\" --post-renderer {renderer} ;; esac; exec {helm} \"$@\""),
        )?;
        let archive = concat!("rds-csi-", env!("CARGO_PKG_VERSION"), ".tgz");
        self.shell(&format!("install -D {archive} target/install/rds-csi.tgz")).map(drop)
    }

    /// Runs a command as the administrator's shell would, and returns its output.
    pub(crate) fn shell(&self, line: &str) -> Result<String> {
        run(&mut self.shell_command(line)?)
    }

    /// As [`Self::shell`], and logs the command with all that it prints. The pages' outputs are taken from that log.
    fn shell_aloud(&self, line: &str) -> Result<String> {
        let output = self.shell_command(line)?.output().with_context(|| format!("cannot start `{line}`"))?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        let transcript = format!("$ {}\n{stderr}{stdout}", line.trim());
        ensure!(output.status.success(), "{}: {transcript}", output.status);
        self.print(transcript.trim_end());
        Ok(stdout.into_owned())
    }

    /// The command of [`Self::shell`].
    pub(crate) fn shell_command(&self, line: &str) -> Result<Command> {
        let ours =
            [built("kubectl")?, tools::rds_csi()?, tools::helm()?].map(|program| program.with_file_name(""));
        let path = env::join_paths(
            [self.directory.join("bin")]
                .into_iter()
                .chain(ours)
                .chain(env::split_paths(&env::var_os("PATH").unwrap_or_default())),
        )?;
        // Not in the repository, as commands write files.
        if !self.directory.join("examples").exists() {
            std::os::unix::fs::symlink(tree().join("examples"), self.directory.join("examples"))?;
        }
        let mut shell = Command::new("timeout");
        shell
            .args([&COMMAND_S.to_string(), "bash", "-o", "pipefail", "-ec", line])
            .current_dir(&self.directory);
        shell.env("PATH", path).env("KUBECONFIG", self.control_plane.administrator());
        Ok(shell)
    }
}
