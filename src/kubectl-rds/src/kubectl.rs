//! Runs kubectl, and `rds-csi ctl` through it.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek, Write};
use std::process::{Child, Command, ExitCode, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::objects::{self, ConfigMap, Object, Pod};
use crate::{DRIVER, json};

/// The flags of [`Kubectl`].
pub(crate) const FLAGS: [&str; 3] = ["--kubeconfig", "--context", "--driver-namespace"];
/// Selects the chart's objects.
pub(crate) const OF_DRIVER: &str = "--selector=app.kubernetes.io/name=rds-csi";
/// `exec` and `logs` hang if the pod's node is dead.
const TIMEOUT: Duration = Duration::from_secs(30);
/// kubectl needs minutes to print tens of thousands of objects.
const LIST_TIMEOUT: Duration = Duration::from_secs(600);
/// Kubernetes looks at a pending claim every 15 s.
const PATIENCE: Duration = Duration::from_secs(120);
const OBJECT_POLL: Duration = Duration::from_millis(500);
/// For `ctl`: below [`TIMEOUT`].
pub(crate) const CTL_DEADLINE: &str = "--deadline=25";
/// Flux removes the fields that kubectl's own managers have set.
pub(crate) const FIELD_MANAGER: &str = "--field-manager=rds-csi";
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Runs `rds-csi` until it ends or the input does. Without a terminal, no signal reaches a process in a pod when kubectl ends.
const UNTIL_END_OF_INPUT: &str = r#"exec 3<&0
rds-csi "$@" & ctl=$!
{ read -r _ <&3; kill $ctl; } & reader=$!
wait $ctl; status=$?
kill $reader 2>/dev/null; wait; exit $status"#;

#[derive(Debug, Args)]
pub(crate) struct Kubectl {
    /// The kubeconfig file, as for kubectl
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<String>,

    /// The context in the kubeconfig, as for kubectl
    #[arg(long, value_name = "NAME")]
    context: Option<String>,

    /// The namespace of the controllers [default: the one that the driver's CSIDriver object names, or rds-csi]
    #[arg(long, value_name = "NAMESPACE")]
    driver_namespace: Option<String>,
}

/// A controller's pod in which commands run.
pub(crate) struct Controller<'a> {
    kubectl: &'a Kubectl,
    pod: Pod,
}

#[derive(Deserialize)]
struct List {
    items: Option<Vec<Value>>,
}

impl Kubectl {
    /// The flags that select the cluster.
    pub(crate) fn flags(&self) -> impl Iterator<Item = String> {
        let file = self.kubeconfig.iter().map(|file| format!("--kubeconfig={file}"));
        file.chain(self.context.iter().map(|name| format!("--context={name}")))
    }

    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new("kubectl");
        command.args(self.flags());
        command
    }

    pub(crate) fn create(&self, objects: &[Value], flags: &[&str]) -> Result<()> {
        let input =
            input_of(json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string().as_bytes())?;
        output_with(self.command().args(["create", "--filename=-"]).args(flags), input, TIMEOUT).map(drop)
    }

    /// Merges `change` into an object.
    pub(crate) fn patch(&self, object: &[&str], change: &Value) -> Result<()> {
        let flags = ["--type=merge", FIELD_MANAGER, &format!("--patch={change}")];
        output(self.command().arg("patch").args(object).args(flags)).map(drop)
    }

    /// As [`Self::get`], for a kind that the cluster may not have.
    pub(crate) fn get_custom<T: DeserializeOwned + Default>(&self, words: &[&str]) -> Result<Option<T>> {
        match self.get(words) {
            Err(error) if error.to_string().contains("doesn't have a resource type") => Ok(None),
            found => found,
        }
    }

    pub(crate) fn run(&self, words: &[&str]) -> Result<String> {
        output(self.command().args(words))
    }

    /// `None` if nothing is found.
    fn get_json<T: DeserializeOwned>(&self, words: &[&str]) -> Result<Option<T>> {
        let text = output_with(
            self.command().args(["get", "--ignore-not-found", "--output=json"]).args(words),
            Stdio::null(),
            LIST_TIMEOUT,
        )?;
        if text.is_empty() {
            Ok(None)
        } else {
            serde_json::from_str(&text).context("kubectl printed no JSON")
        }
    }

    /// `None` if the object does not exist.
    pub(crate) fn get<T: DeserializeOwned + Default>(&self, words: &[&str]) -> Result<Option<T>> {
        Ok(self.get_json(words)?.map(objects::read))
    }

    /// The objects with all of their fields.
    pub(crate) fn list_json(&self, words: &[&str]) -> Result<Vec<Value>> {
        Ok(self.get_json::<List>(words)?.and_then(|list| list.items).unwrap_or_default())
    }

    pub(crate) fn list<T: DeserializeOwned + Default>(
        &self,
        words: &[&str],
        is_wanted: impl Fn(&T) -> bool,
    ) -> Result<Vec<T>> {
        Ok(self.list_json(words)?.into_iter().map(objects::read).filter(is_wanted).collect())
    }

    /// Not searched by the labels of pods, which any user can set: such a pod would get backups, and give advice.
    pub(crate) fn driver_namespace(&self) -> Result<String> {
        if let Some(namespace) = &self.driver_namespace {
            return Ok(namespace.clone());
        }
        let driver: Object = self.get(&["csidriver", DRIVER])?.unwrap_or_default();
        let namespace = driver.annotation("meta.helm.sh/release-namespace");
        Ok(namespace.unwrap_or("rds-csi").to_owned())
    }

    pub(crate) fn controller_pods(&self, namespace: &str) -> Result<Vec<Pod>> {
        self.list(
            &[
                "pods",
                "--namespace",
                namespace,
                &format!("{OF_DRIVER},app.kubernetes.io/component=controller"),
            ],
            |_| true,
        )
    }

    /// The settings that the chart has given this controller.
    pub(crate) fn settings_of(&self, namespace: &str, pod: &str) -> Result<toml::Table> {
        let set = pod.rsplit_once('-').map_or(pod, |(set, _)| set);
        let found: Option<ConfigMap> = self.get(&[&format!("configmap/{set}"), "--namespace", namespace])?;
        let text = found.and_then(|mut map| map.data.remove("controller.toml"));
        Ok(text.with_context(|| format!("the ConfigMap {set} has no settings"))?.parse()?)
    }

    /// The first controller that runs a command. It need not be ready: without a quorum, none is.
    pub(crate) fn controller(&self) -> Result<Controller<'_>> {
        let namespace = self.driver_namespace()?;
        let mut pods = self.controller_pods(&namespace)?;
        ensure!(
            !pods.is_empty(),
            "namespace {namespace} has no controller of rds-csi; if the driver is in another one, add --driver-namespace"
        );
        // An upgrade begins with the last pod, and only the newer `ctl` can show all of the cluster.
        pods.reverse();
        pods.sort_by_key(|pod| (pod.is_being_deleted(), !pod.is_ready()));
        let mut errors = Vec::new();
        for pod in pods {
            let controller = Controller { kubectl: self, pod };
            match output(controller.exec(&[]).arg("--version")) {
                Ok(_) => return Ok(controller),
                Err(error) => errors.push(format!("{}: {error}", controller.pod.name())),
            }
        }
        bail!("cannot run a command in any controller's pod\n{}", errors.join("\n"))
    }
}

impl Controller<'_> {
    fn exec(&self, flags: &[&str]) -> Command {
        self.exec_program(flags, &["rds-csi"])
    }

    fn exec_program(&self, flags: &[&str], program: &[&str]) -> Command {
        let mut command = self.kubectl.command();
        command.args([
            "exec",
            "--namespace",
            self.pod.namespace(),
            self.pod.name(),
            "--container=controller",
        ]);
        command.args(flags).arg("--").args(program);
        command
    }

    /// For a command that only shows something: a field of the wrong type is a warning.
    pub(crate) fn ctl<T: DeserializeOwned + Default>(&self, words: &[&str]) -> Result<T> {
        Ok(json::parse_or_warn(&output_name(words), self.ctl_json(words)?))
    }

    /// For a command that acts on the reply: a field of the wrong type is an error.
    pub(crate) fn ctl_strictly<T: DeserializeOwned + Default>(&self, words: &[&str]) -> Result<T> {
        json::parse(&output_name(words), self.ctl_json(words)?)
    }

    /// As [`Self::ctl_strictly`], for a command that may take this long.
    pub(crate) fn ctl_within<T: DeserializeOwned + Default>(
        &self,
        limit: Duration,
        words: &[&str],
    ) -> Result<T> {
        let mut command = self.exec(&[]);
        command.args(["ctl", "--output=json"]).args(words).arg(format!("--deadline={}", limit.as_secs()));
        let text = output_with(&mut command, Stdio::null(), limit + TIMEOUT)?;
        json::parse(&output_name(words), serde_json::from_str(&text).context("ctl printed no JSON")?)
    }

    /// For a command that reads or writes a file, and may take this long. Returns its output.
    pub(crate) fn ctl_with_file(&self, limit: Duration, words: &[&str], input: &[u8]) -> Result<Vec<u8>> {
        let mut command = self.exec(&["--stdin"]);
        command.args(["ctl", "--output=json"]).args(words).arg(format!("--deadline={}", limit.as_secs()));
        bytes_of(&mut command, input_of(input)?, limit + TIMEOUT)
    }

    pub(crate) fn ctl_json(&self, words: &[&str]) -> Result<Value> {
        let text = output(self.exec(&[]).args(["ctl", "--output=json"]).args(words))?;
        serde_json::from_str(&text).context("ctl printed no JSON")
    }

    /// Runs `ctl` with the user's input and this output, and returns its exit status.
    pub(crate) fn pass_through(&self, words: &[&str], output: Stdio) -> Result<ExitCode> {
        let is_watch = words.iter().any(|word| ["--watch", "-w"].contains(word));
        let has_terminal = io::stdin().is_terminal();
        // Only a command that reads gets the input, which may belong to a script's loop.
        let mut command = match words {
            ["restore" | "adopt" | "rebuild", ..] => self.exec(&["--stdin"]),
            ["detach" | "recover", ..] if has_terminal && !words.contains(&"--yes") => {
                self.exec(&["--stdin", "--tty"])
            }
            _ if is_watch && has_terminal && io::stdout().is_terminal() => self.exec(&["--stdin", "--tty"]),
            _ if is_watch => {
                let mut command = self.exec_program(&["--stdin"], &["sh", "-c", UNTIL_END_OF_INPUT, "sh"]);
                command.stdin(Stdio::piped());
                command
            }
            _ => self.exec(&[]),
        };
        let mut child = spawn(command.arg("ctl").args(words).stdout(output))?;
        // `wait` would close it.
        let _input = child.stdin.take();
        let status = child.wait()?;
        Ok(status.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from))
    }
}

/// The end of the time that Kubernetes' controllers get for a step.
pub(crate) fn patience() -> Instant {
    Instant::now() + PATIENCE
}

/// Returns `false` if `is_done` has not held by then.
pub(crate) fn wait(until: Instant, mut is_done: impl FnMut() -> Result<bool>) -> Result<bool> {
    while !is_done()? {
        if Instant::now() >= until {
            return Ok(false);
        }
        sleep(OBJECT_POLL);
    }
    Ok(true)
}

fn output_name(words: &[&str]) -> String {
    format!("the output of `ctl {}`", words.first().unwrap_or(&""))
}

pub(crate) fn spawn(command: &mut Command) -> Result<Child> {
    command.spawn().with_context(|| format!("cannot run {}; is it in PATH?", command.get_program().display()))
}

/// The command's output; if it fails, its error output is the error.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    output_with(command, Stdio::null(), TIMEOUT)
}

pub(crate) fn input_of(content: &[u8]) -> Result<Stdio> {
    let mut file = tempfile::tempfile()?;
    file.write_all(content)?;
    file.rewind()?;
    Ok(file.into())
}

pub(crate) fn output_with(command: &mut Command, input: Stdio, timeout: Duration) -> Result<String> {
    Ok(String::from_utf8_lossy(&bytes_of(command, input, timeout)?).into_owned())
}

fn bytes_of(command: &mut Command, input: Stdio, timeout: Duration) -> Result<Vec<u8>> {
    let (stdout, stderr) = (tempfile::tempfile()?, tempfile::tempfile()?);
    command.stdin(input).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let (mut child, begun) = (spawn(command)?, Instant::now());
    while child.try_wait()?.is_none() {
        if begun.elapsed() > timeout {
            child.kill()?;
            child.wait()?;
            bail!(
                "{} did not finish within {} s. {}",
                command.get_program().display(),
                timeout.as_secs(),
                read(stderr)?
            );
        }
        sleep(POLL_INTERVAL);
    }
    if !child.wait()?.success() {
        let errors = read(stderr)?;
        let errors = errors.lines().filter(|line| !line.starts_with("command terminated with exit code"));
        bail!(
            Vec::from_iter(
                errors.map(|line| line.trim_start_matches("error: ").trim_start_matches("rds-csi: "))
            )
            .join("\n")
        );
    }
    read_bytes(stdout)
}

pub(crate) fn read(file: File) -> Result<String> {
    Ok(String::from_utf8_lossy(&read_bytes(file)?).into_owned())
}

fn read_bytes(mut file: File) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}
