//! Network faults: partitions, packet loss, half-open connections, and a leader without contact to the
//! outside.

use anyhow::{Context, Result};
use rand::RngExt;

use super::kinds::Cut;
use super::{FaultOutcome, Nemesis};
use crate::processes::network::Rule;
use invariants::history::Installed;

/// Duration of a network fault, in ms: several election timeouts.
const CUT_MS: std::ops::Range<u64> = 1_500..4_000;

impl Nemesis {
    pub(super) async fn cut_network(&mut self, cut: Cut) -> Result<Vec<FaultOutcome>> {
        self.leader_in_migration().await;
        let Some(leader) = self.lab.watch.leader() else { return Ok(self.skipped("the leader")) };
        let lab = self.lab.clone();
        let network = lab.network.as_ref().context("the controllers have no network namespaces")?;
        let names = lab.endpoints.controllers();
        let leader_at = names
            .iter()
            .position(|name| *name == leader.name)
            .context("the leader is not a known controller")?;
        let all = 0..names.len();
        let others: Vec<usize> = all.clone().filter(|index| *index != leader_at).collect();
        let rules = self.rules(cut, leader_at, &others);
        let at = lab.recorder.now();
        let mut listed = true;
        for index in all.clone() {
            let own: Vec<Rule> =
                rules.iter().filter(|(at, _)| *at == index).map(|(_, rule)| rule.clone()).collect();
            listed &= network.set_rules(index, &own)?;
        }
        self.wait(CUT_MS).await;
        let mut dropped = 0;
        for index in all {
            dropped += network.dropped(index)?;
        }
        network.heal()?;
        // Without a dropped packet, the rules had no effect.
        let installed = if listed && dropped > 0 { Installed::Yes } else { Installed::Indeterminate };
        Ok(vec![FaultOutcome { target: leader.name, at, installed, hit_leader: true, healed: true }])
    }

    /// The rules for this fault, each with the index of the controller that applies it.
    fn rules(&mut self, cut: Cut, leader: usize, others: &[usize]) -> Vec<(usize, Rule)> {
        let drop_from = |at: usize, from: usize| (at, Rule::DropFrom { from });
        match cut {
            Cut::BothWays => {
                let mut rules: Vec<_> = others
                    .iter()
                    .flat_map(|other| [drop_from(leader, *other), drop_from(*other, leader)])
                    .collect();
                if self.random.random_bool(0.5) {
                    rules.push((leader, Rule::DropFromOutside));
                }
                rules
            }
            Cut::OneWay if self.random.random_bool(0.5) => {
                others.iter().map(|other| drop_from(leader, *other)).collect()
            }
            Cut::OneWay => others.iter().map(|other| drop_from(*other, leader)).collect(),
            Cut::Bridge => {
                let one = others.first().into_iter();
                one.flat_map(|one| [drop_from(leader, *one), drop_from(*one, leader)]).collect()
            }
            Cut::Loss => others
                .iter()
                .flat_map(|other| {
                    [(leader, Rule::Lossy { from: *other }), (*other, Rule::Lossy { from: leader })]
                })
                .collect(),
            Cut::HalfOpen => others
                .iter()
                .flat_map(|other| {
                    [(leader, Rule::HalfOpen { from: *other }), (*other, Rule::HalfOpen { from: leader })]
                })
                .collect(),
            Cut::Outside => vec![(leader, Rule::DropFromOutside)],
        }
    }
}
