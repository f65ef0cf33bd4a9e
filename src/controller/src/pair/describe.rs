//! A pair in words, for `ctl`, the page, the metrics and the ledger's finding.

use backend::PairConfig;
use backend::pair::messages::{link_name, phase_name};
use backend::pair::{Disk, Link, Refused, Report, Request, STUCK_REQUEST, Seen, Situation};
use proto::operator::v1;
use state_machine::{Finding, Pair, PairPhase, Severity, Side};

use super::Heard;
use crate::appliances::Appliance;

pub(super) const NO_ANSWER: &str = "no answer";
const CURRENT: &str = "current";
const FORCE: &str = "take-over --to SERVER --lose-acknowledged-writes";

/// A command of `ctl pair` for this appliance, quoted.
fn command(appliance: &Appliance, words: &str) -> String {
    let name = &appliance.name;
    let choice = if name.is_default() { String::new() } else { format!(" --appliance {name}") };
    format!("`rds-csi ctl pair {words}{choice}`")
}

/// The record, if it names a primary and the servers follow this ledger.
fn in_force(situation: &Situation<'_>) -> Option<Pair> {
    let is_followed = !situation.are_strangers() && !situation.is_outdated();
    situation.pair.filter(|pair| is_followed && pair.phase != PairPhase::Adopting)
}

pub(super) fn pair(
    appliance: &Appliance,
    config: &PairConfig,
    situation: &Situation<'_>,
    heard: &[Heard; 2],
) -> (v1::Pair, Option<Finding>) {
    let server = |index: usize| v1::PairServer {
        address: config.servers[index].to_string(),
        ..server(situation, index, &heard[index])
    };
    let servers = vec![server(0), server(1)];
    let finding = with_caches(finding(appliance, situation, &servers), config, heard);
    let shown = v1::Pair {
        phase: situation.pair.map(|pair| phase_name(pair.phase)).unwrap_or_default(),
        epoch: situation.pair.map_or(0, |pair| pair.epoch),
        current_copies: servers.iter().map(|server| u32::from(server.copy == CURRENT)).sum(),
        automatic_takeover: config.automatic_takeover,
        problem: finding.as_ref().map(|finding| finding.message.clone()).unwrap_or_default(),
        servers,
    };
    (shown, finding)
}

fn server(situation: &Situation<'_>, index: usize, heard: &Heard) -> v1::PairServer {
    let report = situation.servers[index].report();
    let of_other = || Some(situation.servers[1 - index].report()?.side.other());
    let side: Option<Side> = heard.answer.as_ref().ok().map(|last| last.side).or_else(of_other);
    let known = in_force(situation).zip(side);
    let role =
        known.map_or("unknown", |(pair, side)| if pair.primary == side { "primary" } else { "standby" });
    let copy = match (known, report) {
        (Some((pair, _)), Some(report)) => copy(situation, &pair, report),
        (Some((pair, side)), None) if pair.primary != side && pair.standby.is_none() => "stale",
        (Some(_) | None, _) => "unknown",
    };
    let problem = match report {
        Some(report) => report.problem.clone().unwrap_or_default(),
        None => heard.answer.as_ref().err().map_or(NO_ANSWER, String::as_str).to_owned(),
    };
    v1::PairServer {
        address: String::new(),
        role: role.to_owned(),
        copy: copy.to_owned(),
        link: report.map(|report| link_name(report.facts.link)).unwrap_or_default(),
        is_serving: report.is_some_and(|report| report.facts.is_serving()),
        differing_bytes: report.map_or(0, |report| report.facts.differing_bytes),
        problem,
    }
}

fn copy(situation: &Situation<'_>, pair: &Pair, report: &Report) -> &'static str {
    if report.facts.disk == Disk::Failed || report.facts.incarnation.is_none() {
        return "failed";
    }
    if report.side == pair.primary {
        let standby = situation.seen(pair.primary.other()).report();
        let is_sound = report.is_sound() && !standby.is_some_and(|standby| standby.note.is_ahead);
        return if is_sound { CURRENT } else { "stale" };
    }
    match situation.promotable(pair) {
        Ok(_) => CURRENT,
        Err(Refused::Changing) => "unknown",
        Err(_) if report.facts.link.is_up() => "resynchronizing",
        Err(_) => "stale",
    }
}

/// Adds the standing problem of disks with a volatile cache.
fn with_caches(finding: Option<Finding>, config: &PairConfig, heard: &[Heard; 2]) -> Option<Finding> {
    let has_cache = |heard: &Heard| heard.answer.as_ref().is_ok_and(|last| last.facts.has_cache);
    let servers = config.servers.iter().zip(heard).filter(|(_, heard)| has_cache(heard));
    let addresses = Vec::from_iter(servers.map(|(address, _)| address.as_str()));
    if addresses.is_empty() {
        return finding;
    }
    let caches = format!(
        "the pool's disk has a volatile write cache on {}, with which a pair is not safe; switch a SATA disk's cache off, or \
         replace the disk by one with power-loss protection (docs/pair.md, Disks)",
        addresses.join(" and ")
    );
    Some(match finding {
        Some(Finding { severity, message }) => {
            Finding { severity, message: format!("{message}. Also, {caches}") }
        }
        None => Finding { severity: Severity::Warning, message: caches },
    })
}

/// Has no figure that changes, as each new text is an entry in the log.
fn finding(appliance: &Appliance, situation: &Situation<'_>, servers: &[v1::PairServer]) -> Option<Finding> {
    let is_served = servers.iter().any(|server| server.is_serving);
    let found = |severity, message| Some(Finding { severity, message });
    let by_role = |role: &str| servers.iter().find(|server| server.role == role);
    let Some(pair) = in_force(situation) else {
        let severity = if is_served { Severity::Warning } else { Severity::Error };
        return found(severity, without_record(appliance, situation));
    };
    let Some((primary, standby)) = by_role("primary").zip(by_role("standby")) else {
        return found(Severity::Error, "neither server of the pair answers".to_owned());
    };
    let (is_silent, at) = (primary.link.is_empty(), &primary.address);
    let standby_report = situation.seen(pair.primary.other()).report();
    if is_silent && standby_report.is_some_and(|report| report.facts.peer_is_primary) {
        let message = format!(
            "the primary {at} mirrors, but does not answer the controllers, so I/O would stop if it lost the standby; check \
             sshd and the unit {} there",
            appliance.site.service_unit()
        );
        return found(Severity::Warning, message);
    }
    if !primary.is_serving {
        let why = match primary.copy.as_str() {
            _ if is_silent => "does not answer".to_owned(),
            _ if !primary.problem.is_empty() => format!("fails: {}", primary.problem),
            CURRENT if standby_report.is_none() && pair.phase != PairPhase::Alone => {
                let message = format!(
                    "I/O waits, because the primary {at} has rebooted, and only the standby {} can tell whether it lacks writes; \
                     bring that server back. If it is lost for good, run {} with the primary",
                    standby.address,
                    command(appliance, FORCE)
                );
                return found(Severity::Error, message);
            }
            CURRENT => {
                return found(Severity::Error, format!("the primary {at} does not serve the pool yet"));
            }
            _ => "has lost its disk, or acknowledged writes".to_owned(),
        };
        let remedy = match situation.promotable(&pair) {
            Ok(_) | Err(Refused::Changing) => {
                format!("the standby {} is current: run {}", standby.address, command(appliance, "take-over"))
            }
            Err(refused) => {
                format!("{refused}. Bring the primary back; the last resort is {}", command(appliance, FORCE))
            }
        };
        return found(Severity::Error, format!("I/O waits, because the primary {at} {why}; {remedy}"));
    }
    if situation
        .seen(pair.primary)
        .report()
        .is_some_and(|report| report.facts.has_stuck_request == Some(true))
    {
        return found(Severity::Error, format!("on the primary {at}, {STUCK_REQUEST}"));
    }
    let state = match standby_report.map(|report| (report.note.is_ahead, report.facts.link)) {
        None => "does not answer".to_owned(),
        Some((true, _)) => format!(
            "may have writes that the primary lost with its disk, and keeps them until {} chooses a copy",
            command(appliance, FORCE)
        ),
        Some(_) if standby.copy == CURRENT => return None,
        Some(_) if !standby.problem.is_empty() => format!("fails: {}", standby.problem),
        Some((_, Link::Off | Link::Waiting)) => {
            "has no link to it; check the cable, the firewall, and the kernel's log for a wrong secret"
                .to_owned()
        }
        Some(_) => "is being resynchronized".to_owned(),
    };
    found(
        Severity::Warning,
        format!("only the primary {at} is known to be current; the standby {} {state}", standby.address),
    )
}

fn without_record(appliance: &Appliance, situation: &Situation<'_>) -> String {
    let adopt = command(appliance, "adopt");
    if situation.are_strangers() {
        Refused::Strangers.to_string()
    } else if let Some(cluster) = situation.other_cluster() {
        format!("the pair follows another cluster, {cluster}; if that one is gone, run {adopt}")
    } else if situation.is_other_pair() {
        format!(
            "these servers are not the pair that the ledger knows; correct `pair.servers`, or run {adopt}"
        )
    } else if situation.servers.into_iter().all(|seen| Seen::report(seen).is_some()) {
        format!(
            "the ledger is learning which server is the primary. If this lasts, each has writes that the other lacks: choose one with {}",
            command(appliance, FORCE)
        )
    } else {
        format!(
            "both servers have to answer before the ledger can know which copy is current; the last resort is {}",
            command(appliance, FORCE)
        )
    }
}

pub(super) fn without_arbiter(appliance: &Appliance) -> Finding {
    let message = format!(
        "the ledger has a mirrored pair, but the settings have no `pair.servers`, so I/O would stop at the loss of either \
         server; set that value. If the pool is on one server again, run {}",
        command(appliance, "forget")
    );
    Finding { severity: Severity::Warning, message }
}

pub(super) fn refusal(appliance: &Appliance, request: Request, why: Refused) -> String {
    match (request, why) {
        (Request::TakeOver, Refused::Stale | Refused::Rebooted | Refused::NotAdopted) => format!(
            "{why}. Bring the primary back. If it is lost for good, power it off and run {}",
            command(appliance, FORCE)
        ),
        _ => format!("{why}; nothing was changed"),
    }
}
