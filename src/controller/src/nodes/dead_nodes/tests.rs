//! The witnesses, through the failures that are no death.

use std::collections::BTreeSet;
use std::time::Duration;

use observer::recovery::LeaseAges;
use state_machine::*;

use super::witnesses::{ROUND, Verdict, Witnesses, living};

const NODES: [&str; 3] = ["a", "b", "c"];
/// Rounds between two renewals of a Lease.
const RENEWAL: u32 = 20;
const MINUTE: u32 = 120;

fn node(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

/// Each field has the letters of the nodes that the witness hears. `None` is a witness that does not answer.
#[derive(Clone, Copy)]
struct Heard {
    sessions: &'static str,
    leases: Option<&'static str>,
    storage: Option<&'static str>,
}

const fn only(nodes: &'static str) -> Heard {
    Heard { sessions: nodes, leases: Some(nodes), storage: Some(nodes) }
}

const ALL: Heard = only("abc");
const DEAD: Heard = only("bc");

/// Three nodes with a volume each, whose names are their addresses. They renew their Leases at different moments.
#[derive(Default)]
struct Scene {
    ledger: State,
    witnesses: Witnesses,
    leases: LeaseAges,
    round: u32,
}

impl Scene {
    fn with_addresses_of(known: &str) -> Self {
        let mut scene = Self::default();
        let mut apply =
            |command| scene.ledger.apply(Entry { at: LedgerTime(0), command }).into_result().unwrap();
        apply(Command::SetClusterVersion { version: CLUSTER_VERSION });
        apply(Command::SetApplianceCuts { enabled: true, appliance: ApplianceName::default() });
        for name in NODES {
            let (boot, host_nqn) =
                (BootId::parse(name).unwrap(), Nqn::parse("nqn.2014-08.org.example:host").unwrap());
            apply(Command::RegisterNode { node: node(name), boot, replaces: None, host_nqn, max_volumes: 0 });
            let address = HostAddress::parse(name).unwrap();
            let mut parameters =
                VolumeParameters::with_defaults(AppliancePath::parse("/pool").unwrap(), address.clone(), 1);
            if name == "c" {
                parameters.keep_alive_tmo_seconds = 59;
            }
            let (id, size) = (VolumeId::parse(name).unwrap(), ByteSize::at_least(1).unwrap());
            let mut volume = Box::new(Volume::new(id, VolumeName::parse(name).unwrap(), size, parameters));
            let mode = AttachmentMode {
                access_mode: AccessMode::SingleNodeWriter,
                access_type: AccessType::Block,
                read_only: false,
            };
            volume.attachments.insert(node(name), Attachment::new(mode, Generation(0), LedgerTime(0)));
            apply(Command::AdoptVolume { volume, from: String::new() });
            if known.contains(name) {
                apply(Command::RecordAddresses { node: node(name), addresses: [address].into() });
            }
        }
        scene
    }

    /// Healthy, `phase` rounds after node a has renewed its Lease.
    fn healthy(phase: u32) -> Self {
        let mut scene = Self::with_addresses_of("abc");
        assert_eq!(scene.run(2 * RENEWAL + phase, ALL), Verdict::Alive);
        scene
    }

    /// The verdict on node a after the rounds, or as soon as it is dead.
    fn run(&mut self, rounds: u32, heard: Heard) -> Verdict {
        let mut verdict = Verdict::Alive;
        for _ in 0..rounds {
            verdict = self.one_round(heard);
            if verdict == Verdict::Dead {
                break;
            }
        }
        verdict
    }

    fn one_round(&mut self, heard: Heard) -> Verdict {
        self.round += 1;
        for (name, offset) in NODES.into_iter().zip([0, 7, 13]) {
            let renews =
                heard.leases.is_some_and(|nodes| nodes.contains(name)) && self.round % RENEWAL == offset;
            let age = self.leases.unchanged_for.entry(node(name)).or_default();
            *age = if renews { Duration::ZERO } else { *age + ROUND };
        }
        self.leases.reachable_for =
            heard.leases.map_or(Duration::ZERO, |_| self.leases.reachable_for + ROUND);
        let letters = |nodes: &'static str| nodes.chars().map(String::from);
        let addresses =
            |nodes| BTreeSet::from_iter(letters(nodes).map(|name| HostAddress::parse(&name).unwrap()));
        let alive = letters(heard.sessions).map(|name| node(&name)).collect();
        let answer = (ApplianceName::default(), heard.storage.map(addresses).ok_or_else(String::new));
        // It has no volumes, so its failure must not matter.
        let other = (ApplianceName::parse("other").unwrap(), Err(String::new()));
        self.witnesses.hear(&self.ledger, &alive, &[answer, other].into_iter().collect());
        if !self.witnesses.suspects(&self.ledger).contains_key(&node("a")) {
            return Verdict::Alive;
        }
        self.witnesses.judge(
            &self.ledger,
            &node("a"),
            &heard.leases.map(|_| self.leases.clone()).ok_or_else(String::new),
        )
    }
}

#[track_caller]
fn expect_held_back(verdict: &Verdict, words: &str) {
    assert!(matches!(verdict, Verdict::HeldBack(why) if why.contains(words)), "{verdict:?}, not {words:?}");
}

#[test]
fn a_death_is_found_once_the_lease_is_missed_also_by_a_new_leader_that_no_node_has_found() {
    for phase in 0..RENEWAL {
        assert_eq!(Scene::healthy(phase).run(RENEWAL + 2, DEAD), Verdict::Dead);
        let mut scene = Scene { witnesses: Witnesses::default(), ..Scene::healthy(phase) };
        assert_eq!(scene.run(5, Heard { sessions: "", storage: ALL.storage, ..DEAD }), Verdict::Alive);
        assert_eq!(scene.run(RENEWAL, Heard { sessions: "", ..DEAD }), Verdict::Dead);
    }
}

#[test]
fn a_longer_lease_is_missed_later() {
    let mut scene = Scene::healthy(0);
    scene.leases.durations.insert(node("a"), Duration::from_secs(120));
    assert_eq!(scene.run(3 * RENEWAL, DEAD), Verdict::Alive);
    assert_eq!(scene.run(RENEWAL, DEAD), Verdict::Dead);
}

#[test]
fn any_one_witness_keeps_a_node_alive() {
    for (what, heard) in [
        ("the plugin is killed", Heard { sessions: "bc", ..ALL }),
        ("all plugins are upgraded", Heard { sessions: "", ..ALL }),
        ("kubelet is stopped", Heard { leases: DEAD.leases, ..ALL }),
        ("only the control network is lost", Heard { storage: ALL.storage, ..DEAD }),
        ("only kubelet is heard", Heard { leases: ALL.leases, ..DEAD }),
        ("only the plugin is heard", Heard { sessions: "abc", ..DEAD }),
        ("all nodes lose the server", Heard { storage: Some(""), ..ALL }),
        ("the server reboots", Heard { storage: None, ..ALL }),
        ("the API server is away", Heard { leases: None, ..ALL }),
    ] {
        assert_eq!(Scene::healthy(0).run(10 * MINUTE, heard), Verdict::Alive, "{what}");
    }
}

#[test]
fn a_witness_that_cannot_be_trusted_holds_the_recovery_back() {
    for (words, heard) in [
        ("the server cannot tell", Heard { storage: None, ..DEAD }),
        ("Kubernetes does not answer", Heard { leases: None, ..DEAD }),
        ("lost the server too", Heard { storage: Some(""), ..DEAD }),
        ("a connection from x", Heard { storage: Some("bcx"), ..DEAD }),
        ("node b is silent too", only("c")),
        ("node c is silent too", only("b")),
    ] {
        (0..RENEWAL).for_each(|phase| expect_held_back(&Scene::healthy(phase).run(6 * MINUTE, heard), words));
    }
    expect_held_back(&Scene::with_addresses_of("bc").run(MINUTE, DEAD), "never seen");
}

#[test]
fn a_node_gets_time_to_reach_a_witness_that_was_away() {
    for outage in [
        only("c"),
        Heard { storage: Some(""), ..DEAD },
        Heard { storage: None, ..DEAD },
        Heard { leases: None, ..DEAD },
    ] {
        let mut scene = Scene::healthy(0);
        expect_held_back(&scene.run(MINUTE, outage), "");
        assert_eq!(scene.run(RENEWAL + 1, DEAD), Verdict::Alive);
        assert_eq!(scene.run(MINUTE, DEAD), Verdict::Dead);
    }
}

#[test]
fn a_jump_of_the_clock_and_one_incomplete_list_make_no_death() {
    let mut scene = Scene::healthy(0);
    scene.leases.unchanged_for.insert(node("a"), Duration::from_secs(86_400));
    assert_eq!(scene.run(4, DEAD), Verdict::Alive);
    assert_eq!(scene.run(RENEWAL, Heard { storage: ALL.storage, ..DEAD }), Verdict::Alive);
    assert_eq!(scene.run(1, DEAD), Verdict::Alive);
}

#[test]
fn a_node_that_has_long_been_off_does_not_hold_back_the_next_one() {
    let mut scene = Scene::healthy(0);
    assert_eq!(scene.run(6 * MINUTE, only("ab")), Verdict::Alive);
    assert_eq!(scene.run(MINUTE, only("b")), Verdict::Dead);
}

#[test]
fn a_node_that_ran_on_without_its_control_network_gets_time_to_reconnect() {
    let mut scene = Scene::healthy(0);
    assert_eq!(scene.run(MINUTE, Heard { storage: ALL.storage, ..DEAD }), Verdict::Alive);
    assert_eq!(scene.run(RENEWAL, DEAD), Verdict::Alive);
    assert_eq!(scene.run(MINUTE, DEAD), Verdict::Dead);
}

#[test]
fn an_unknown_host_is_reported_before_a_node_dies_unless_it_is_only_new() {
    let mut scene = Scene::healthy(0);
    for (rounds, storage, expected) in [(4, "abcx", None), (MINUTE, "abcx", Some("x")), (1, "abc", None)] {
        scene.run(rounds, Heard { storage: Some(storage), ..ALL });
        assert_eq!(scene.witnesses.lasting_stranger().map(HostAddress::as_str), expected);
    }
}

#[test]
fn a_connection_lives_until_its_keep_alive_timeout_has_passed_in_silence() {
    let ledger = Scene::with_addresses_of("ab").ledger;
    let address = |name: &str| HostAddress::parse(name).unwrap();
    let peers = [("a", 6_000), ("b", 6_001), ("c", 60_000), ("x", 60_001)];
    let peers = peers.map(|(name, ms)| (address(name), Duration::from_millis(ms))).into();
    // The unknown addresses c and x get the longest timeout of all nodes.
    assert_eq!(living(&ledger, peers), [address("a"), address("c")].into());
}
