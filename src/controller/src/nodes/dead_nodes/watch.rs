//! The leader's rounds: it probes the nodes, asks the server, and for a suspect also Kubernetes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use proto::node::v1;
use state_machine::{Command, DeathProof, HostAddress, LedgerTime, NodeId, Recovery, State};

use super::DeadNodes;
use super::witnesses::{ROUND, Verdict, Witnesses};
use crate::config::RecoveryMode;
use crate::nodes::sessions::Answers;

/// Keeps the probes of a large cluster below 2,000 a second.
const PAUSE_PER_NODE: Duration = Duration::from_micros(500);
/// For this many rounds a suspect is examined in each one. A node may stay dead for weeks, so then only in every tenth.
const URGENT_ROUNDS: u32 = 120;
const LATER_ROUNDS: u32 = 10;

impl DeadNodes {
    /// Never returns.
    pub(super) async fn watch(&self, term: u64) {
        let mut witnesses = Witnesses::default();
        loop {
            // A leader without a quorum has no sessions, and would take all nodes for silent.
            if self.sessions.accepted_since().is_some() {
                self.round(term, &mut witnesses).await;
            } else {
                witnesses = Witnesses::default();
            }
            let nodes =
                self.replica.read_local(|ledger| u32::try_from(ledger.nodes().len()).unwrap_or(u32::MAX));
            tasks::sleep(ROUND.max(PAUSE_PER_NODE * nodes)).await;
        }
    }

    async fn round(&self, term: u64, witnesses: &mut Witnesses) {
        // Before the witnesses, so that the ledger refuses the decision if the node has sent a request since.
        let ledger = self.replica.read_local(State::clone);
        let peers = self.peers().await;
        let answers =
            BTreeMap::from_iter(ledger.nodes().keys().map(|node| (node, self.sessions.take_answers(node))));
        let alive =
            answers.iter().filter(|(_, answers)| answers.is_alive).map(|(node, _)| (*node).clone()).collect();
        witnesses.hear(&ledger, &alive, &peers);
        let mut commands = Vec::from_iter(self.tick_after_pause(&ledger));
        for (node, answers) in answers {
            let clean_up = ledger.recovery(node).filter(|_| answers.is_alive).and_then(clean_up);
            self.sessions.probe(
                node,
                v1::Probe { wants_addresses: witnesses.wants_addresses(&ledger, node), clean_up },
            );
            commands.extend(self.end_of_recovery(&ledger, node, &answers));
            commands
                .extend(peers.living.as_ref().and_then(|peers| new_addresses(&ledger, node, answers, peers)));
        }
        let mut suspects = witnesses.suspects(&ledger);
        suspects.retain(|node, _| !self.is_retired(&ledger, node));
        self.board.update(&ledger, |node| suspects.contains_key(node), |node| self.is_retired(&ledger, node));
        self.board.show_stranger(witnesses.lasting_stranger());
        if suspects.values().min().is_some_and(|rounds| *rounds < URGENT_ROUNDS || rounds % LATER_ROUNDS == 0)
        {
            self.examine(term, &ledger, witnesses, suspects.into_keys().collect()).await;
        }
        commands.retain(|command| command.since_version() <= ledger.cluster_version());
        // The next round repeats what has failed.
        join_all(Vec::from_iter(commands.into_iter().map(|command| self.propose(term, command)))).await;
    }

    async fn examine(&self, term: u64, ledger: &State, witnesses: &mut Witnesses, suspects: Vec<NodeId>) {
        let leases = self.orchestrator.lease_ages().await;
        for node in &suspects {
            let obstacle = match witnesses.judge(ledger, node, &leases) {
                Verdict::Alive => None,
                Verdict::HeldBack(why) => Some(why),
                Verdict::Dead => self.recover(term, ledger, node).await.err(),
            };
            let has_volumes = self.replica.read_local(|now| {
                now.volumes().attached_to(node).any(|one| !now.is_being_cut(&one.id, node))
            });
            self.board.hold_back(node, obstacle.filter(|_| has_volumes));
        }
    }

    /// The error says why the node keeps some of its pods.
    async fn recover(&self, term: u64, ledger: &State, node: &NodeId) -> Result<(), String> {
        let message_count = ledger.nodes().get(node).map_or(0, |known| known.message_count);
        let proof = DeathProof::Witnesses { message_count };
        let mut choices =
            self.choices(node, &proof).await.map_err(|why| format!("cannot read its pods: {why}"))?;
        if let Some(why) = self.restraint(node) {
            for choice in &mut choices {
                choice.obstacle.get_or_insert_with(|| format!("it would be recovered, but {why}"));
            }
            self.board.leave_alone(node, &choices);
            return Err(format!("it is dead, but {why}"));
        }
        if choices.iter().any(|choice| choice.obstacle.is_none()) {
            // Kubernetes may have taken seconds to answer.
            if self.is_connected(node).await? || self.sessions.has_answered(node) {
                return Ok(());
            }
            self.decide(term, node, &proof, &mut choices).await;
        }
        self.board.leave_alone(node, &choices);
        choices
            .into_iter()
            .find_map(|choice| choice.obstacle)
            .map_or(Ok(()), |why| Err(format!("it is dead, but {why}")))
    }

    /// Why the settings forbid an automatic recovery now.
    fn restraint(&self, node: &NodeId) -> Option<String> {
        let is_too_soon =
            |ledger: &State| ledger.recovery(node).is_none() && self.end_of_pause(ledger).is_some();
        let by_hand = format!("run `kubectl rds recover {node}`");
        match self.config.mode {
            RecoveryMode::Report => Some("recovery.mode is report".to_owned()),
            RecoveryMode::Manual => Some(format!("recovery.mode is manual; {by_hand}")),
            RecoveryMode::Automatic => self.replica.read_local(is_too_soon).then(|| {
                format!(
                    "another recovery began less than {} s ago; wait, or {by_hand}",
                    self.config.min_interval_seconds
                )
            }),
        }
    }

    /// `None` if the last recovery began long enough ago.
    fn end_of_pause(&self, ledger: &State) -> Option<LedgerTime> {
        let end = ledger.dead_nodes().last_begun_at?.plus_seconds(self.config.min_interval_seconds);
        (ledger.clock() < end).then_some(end)
    }

    /// Only entries advance the ledger's clock, and the next leader starts from that clock.
    fn tick_after_pause(&self, ledger: &State) -> Option<Command> {
        (self.replica.ledger_time()? >= self.end_of_pause(ledger)?).then_some(Command::Tick)
    }

    fn end_of_recovery(&self, ledger: &State, node: &NodeId, answers: &Answers) -> Option<Command> {
        let up_to = ledger.recovery(node)?.awaited_clean_up()?;
        match answers.cleaned_up.as_ref()? {
            Ok(generation) if *generation == up_to => {
                self.board.returned(node, up_to);
                return Some(Command::EndRecovery { node: node.clone(), up_to });
            }
            Ok(_) => {}
            Err(left) => self.board.delay(node, Some(left.clone())),
        }
        None
    }
}

fn clean_up(recovery: &Recovery) -> Option<v1::CleanUp> {
    let cuts = recovery
        .cuts
        .iter()
        .map(|(generation, id)| v1::Cut { volume_id: id.to_string(), generation: generation.0 });
    let pod_uids = recovery.pods().map(|pod| pod.uid.clone());
    Some(v1::CleanUp {
        generation: recovery.awaited_clean_up()?.0,
        pod_uids: pod_uids.collect(),
        cuts: cuts.collect(),
    })
}

/// Behind NAT the server sees other addresses than the node does, and their absence would prove nothing.
fn new_addresses(
    ledger: &State,
    node: &NodeId,
    answers: Answers,
    peers: &BTreeSet<HostAddress>,
) -> Option<Command> {
    let addresses = answers.addresses;
    let is_new = !addresses.is_empty() && ledger.dead_nodes().addresses.get(node) != Some(&addresses);
    (is_new && addresses.is_subset(peers)).then(|| Command::RecordAddresses { node: node.clone(), addresses })
}
