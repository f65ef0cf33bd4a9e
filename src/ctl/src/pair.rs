//! `ctl pair`: shows a mirrored pair, and changes its primary (docs/pair.md).

use std::time::Duration;

use anyhow::anyhow;
use appliance::pair::messages::OperatorAction;
use clap::{Args, Subcommand};
use commands::Failure;
use commands::table::Table;
use proto::operator::v1::{Appliance, ChangePairRequest, ListAppliancesRequest, Pair};
use state_machine::ApplianceName;
use text::units;
use tokio::time::{Instant, sleep};

use super::call::{Client, any_replica, preferred_replica};
use super::{Access, OutputFormat, format_as};

/// The least time for the servers to complete a change. A mount may have a long log to replay.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
pub(super) struct PairArguments {
    /// The pool [default: the only pair]
    #[arg(long = "pool", alias = "appliance", value_name = "NAME", global = true)]
    appliance: Option<String>,
    #[command(subcommand)]
    change: Option<Change>,
}

#[derive(Debug, Subcommand)]
enum Change {
    /// Exchange the roles of two healthy servers, as before maintenance; I/O pauses for seconds
    SwitchOver,
    /// Promote the standby in place of a primary that is dead or hangs; refused unless its copy is current
    TakeOver {
        /// With --lose-acknowledged-writes: the server that becomes the primary
        #[arg(long, value_name = "SERVER", requires = "lose_acknowledged_writes")]
        to: Option<String>,
        /// Promote it although its copy may be stale or damaged. What only the other server has is lost for good, and
        /// VMs that go on running corrupt their disks. Power the other server off and stop the VMs first
        #[arg(long, requires = "to")]
        lose_acknowledged_writes: bool,
    },
    /// Make this cluster the arbiter of a pair that follows another cluster's ledger; no data is changed
    Adopt,
    /// Remove the ledger's record of a pair that is one server again, and no longer a pair in the settings
    Forget,
}

impl PairArguments {
    pub(super) fn only_shows(&self) -> bool {
        self.change.is_none()
    }

    pub(super) async fn run(
        &self,
        access: &Access,
        deadline: Duration,
        output: OutputFormat,
    ) -> Result<String, Failure> {
        if matches!(self.change, Some(Change::Forget)) {
            let appliance = self.appliance.clone().unwrap_or_else(|| ApplianceName::default().into());
            let request =
                ChangePairRequest { appliance, action: OperatorAction::Forget.name(), ..Default::default() };
            let forget = async |client: &mut Client| client.change_pair(request.clone()).await;
            return format_as(output, &any_replica(access, deadline, forget).await?, |_| {
                "the ledger has forgotten the pair\n".to_owned()
            });
        }
        let pairs = self.list(access, deadline).await?;
        let Some(change) = &self.change else { return show(output, &pairs) };
        let [(name, before)] = &pairs[..] else {
            let names = Vec::from_iter(pairs.iter().map(|(name, _)| name.as_str())).join(", ");
            return Err(Failure::Usage(vec![format!("--pool: name one of {names}")]));
        };
        let standby =
            before.servers.iter().find(|server| server.role == "standby").map(|it| it.address.clone());
        let (action, primary) = match change {
            Change::SwitchOver => (OperatorAction::SwitchOver, standby),
            Change::TakeOver { to: None, .. } => (OperatorAction::TakeOver, standby),
            Change::TakeOver { to, .. } => (OperatorAction::Force, to.clone()),
            Change::Adopt | Change::Forget => (OperatorAction::Adopt, None),
        };
        let request = ChangePairRequest {
            appliance: name.clone(),
            action: action.name(),
            server: primary.clone().unwrap_or_default(),
            epoch: before.epoch,
        };
        let begin = async |client: &mut Client| client.change_pair(request.clone()).await;
        // The leader waits for a busy server before it begins a switch-over.
        let is_switch_over = matches!(change, Change::SwitchOver);
        let patience = if is_switch_over { deadline.max(CHANGE_TIMEOUT) } else { deadline };
        let epoch = any_replica(access, patience, begin).await?.epoch;
        let after = self.wait(epoch, access, deadline).await?;
        let serving =
            after.servers.iter().find(|server| server.is_serving).map(|server| server.address.clone());
        let text = show(output, &[(name.clone(), after)])?;
        if primary.is_none() || serving == primary {
            return Ok(text);
        }
        commands::output::print(&text::printable(&text))?;
        Err(anyhow!(
            "the change was given up, and the primary stays; see `journalctl -u 'rds-csi-pair*'` on both servers"
        )
        .into())
    }

    /// Until the primary of a record from this epoch on serves.
    async fn wait(&self, epoch: u64, access: &Access, deadline: Duration) -> Result<Pair, Failure> {
        let (end, mut problem) = (Instant::now() + deadline.max(CHANGE_TIMEOUT), String::new());
        while Instant::now() < end {
            // A replica may be restarting. The next leader completes the change.
            if let Some((_, pair)) = self.list(access, deadline).await.unwrap_or_default().pop() {
                let is_served =
                    pair.servers.iter().any(|server| server.role == "primary" && server.is_serving);
                if pair.epoch >= epoch && is_served && matches!(pair.phase.as_str(), "alone" | "mirrored") {
                    return Ok(pair);
                }
                problem = pair.problem;
            }
            sleep(POLL).await;
        }
        Err(anyhow!("the change has begun and goes on, but no server serves yet: {problem}").into())
    }

    /// At least one.
    async fn list(&self, access: &Access, deadline: Duration) -> Result<Vec<(String, Pair)>, Failure> {
        let request = ListAppliancesRequest { only_pairs: true };
        let list = async |client: &mut Client| client.list_appliances(request).await;
        let all =
            preferred_replica(access, deadline, list, |reply| reply.by_leader).await?.appliances.into_iter();
        let chosen = all.filter(|one| self.appliance.as_ref().is_none_or(|name| one.name == *name));
        let pairs = Vec::from_iter(chosen.filter_map(|Appliance { name, pair, .. }| Some((name, pair?))));
        match &self.appliance {
            _ if !pairs.is_empty() => Ok(pairs),
            Some(name) => {
                Err(Failure::Usage(vec![format!("--pool: {name} is no mirrored pair; see `ctl pools`")]))
            }
            None => Err(anyhow!("no pool is a mirrored pair; docs/pair.md says how to make one").into()),
        }
    }
}

fn show(output: OutputFormat, pairs: &[(String, Pair)]) -> Result<String, Failure> {
    let by_name = std::collections::BTreeMap::from_iter(pairs.iter().cloned());
    format_as(output, &by_name, |pairs| {
        Vec::from_iter(pairs.iter().map(|(name, pair)| render(name, pair))).join("\n")
    })
}

/// The result of the last one.
pub(super) fn verification(pair: &Pair) -> Option<String> {
    let last = pair.verification?;
    let result = match last.differing_bytes {
        0 => "were equal".to_owned(),
        bytes => format!("differed in {}", units::rounded_size(bytes)),
    };
    Some(format!("verified {} ago: the copies {result}", units::duration(last.age_ms)))
}

fn render(name: &str, pair: &Pair) -> String {
    let phase = if pair.phase.is_empty() { "not adopted" } else { &pair.phase };
    let automatic = if pair.automatic_takeover { "on" } else { "off" };
    let mut text = format!(
        "{name}: {phase}; current copies: {}; automatic takeover: {automatic}\n",
        pair.current_copies
    );
    let mut table = Table::new(["SERVER", "ROLE", "COPY", "LINK", "SERVES", "TO COPY", "PROBLEM"]);
    for server in &pair.servers {
        table.row([
            server.address.clone(),
            server.role.clone(),
            server.copy.clone(),
            server.link.clone(),
            if server.is_serving { "yes" } else { "no" }.to_owned(),
            if server.differing_bytes == 0 {
                String::new()
            } else {
                units::rounded_size(server.differing_bytes)
            },
            server.problem.clone(),
        ]);
    }
    text += &table.render();
    text.extend(verification(pair).map(|line| line + "\n"));
    if !pair.problem.is_empty() {
        text += &format!("{}\n", pair.problem);
    }
    text
}
