//! A pair in words, for `ctl`, the page, the metrics and the ledger's finding.

use backend::pair::messages::{link_name, phase_name};
use backend::pair::{
    Disk, Link, Maintenance, Refused, Report, Request, STUCK_REQUEST, Seen, Situation, Writing,
};
use backend::{PairConfig, Remedy};
use proto::operator::v1;
use state_machine::{ApplianceName, Finding, Pair, PairPhase, Severity, Side};

use super::Heard;
use crate::pools::Appliance;

pub(super) const NO_ANSWER: &str = "no answer";
const CURRENT: &str = "current";
const FORCE: &str = "take-over --to SERVER --lose-acknowledged-writes";
const DIFFERED: &str = "the copies differed in the last verification; check both disks, and verify again (docs/pair.md, Verify the copies)";
/// A missing report is no reason to advise force. The manual says what to make sure of first.
const IF_LOST: &str = "for a server that is lost for good, see docs/pair.md";
const MISSES_PRIMARY: &str =
    "it gets no answer from the floating address; check the storage network of both servers";
/// Still a problem, as a switch-over is refused until the standby has an answer.
const AWAITS_PRIMARY: &str =
    "the primary has only just begun to serve, and has not been reached yet; look again in a few seconds";

/// A command of `ctl pair` for this appliance, quoted.
fn command(name: &ApplianceName, words: &str) -> String {
    let choice = if name.is_default() { String::new() } else { format!(" --pool {name}") };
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
    // A busy server's answer can be late. No decision rests on its last report then, but that is still the best description.
    let situation = &Situation {
        servers: [0, 1].map(|index| unless_gone(situation.servers[index], &heard[index])),
        ..*situation
    };
    let server = |index: usize| v1::PairServer {
        address: config.servers[index].to_string(),
        ..server(situation, index, heard)
    };
    let servers = vec![server(0), server(1)];
    let verifications = heard.iter().filter_map(|it| it.answer.as_ref().ok()?.checks.verification);
    let verification = verifications.min_by_key(|it| it.age_ms);
    let has_differed = verification.is_some_and(|it| it.differing_bytes > 0);
    let reports = heard.iter().filter_map(|it| it.answer.as_ref().ok());
    // The primary knows more.
    let best = reports.max_by_key(|it| (it.checks.verification_problem.is_some(), it.facts.is_primary));
    let open_problem = best.and_then(|it| it.checks.verification_problem.clone());
    let standing = [
        unreadable(config, heard),
        caches(config, heard),
        open_problem.or_else(|| has_differed.then(|| DIFFERED.to_owned())),
    ];
    let finding = standing.into_iter().flatten().fold(finding(appliance, situation, &servers), with_standing);
    let shown = v1::Pair {
        phase: situation.pair.map(|pair| phase_name(pair.phase)).unwrap_or_default(),
        epoch: situation.pair.map_or(0, |pair| pair.epoch),
        current_copies: servers.iter().map(|server| u32::from(server.copy == CURRENT)).sum(),
        automatic_takeover: config.automatic_takeover,
        problem: finding.as_ref().map(|finding| finding.message.clone()).unwrap_or_default(),
        servers,
        verification: verification
            .map(|it| v1::PairVerification { age_ms: it.age_ms, differing_bytes: it.differing_bytes }),
    };
    (shown, finding)
}

fn unless_gone<'a>(seen: Seen<'a>, heard: &'a Heard) -> Seen<'a> {
    match &heard.answer {
        Ok(last) if !seen.is_gone() => Seen::Answer(last),
        Ok(_) | Err(_) => seen,
    }
}

fn server(situation: &Situation<'_>, index: usize, both: &[Heard; 2]) -> v1::PairServer {
    let (heard, other) = (&both[index], &both[1 - index]);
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
        Some(report) => problem(situation, report, other).unwrap_or_default(),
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

fn problem(situation: &Situation<'_>, report: &Report, other: &Heard) -> Option<String> {
    let is_served = situation.seen(report.side.other()).report().is_some_and(|it| it.facts.is_serving());
    let observed = match report.facts.writing {
        Writing::Stalled => Some("its pool does not complete requests; see the kernel's log"),
        Writing::ShutDown => Some(
            "its file system has shut down; see the kernel's log, and docs/pair.md, Repair the file system",
        ),
        Writing::Unknown | Writing::Prompt | Writing::Late => {
            let words = if other.has_just_begun_to_serve() { AWAITS_PRIMARY } else { MISSES_PRIMARY };
            (report.checks.misses_primary && is_served).then_some(words)
        }
    };
    report.problem.as_deref().or(report.checks.obstacle.as_deref()).or(observed).map(str::to_owned)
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
        Err(_) if report.note.is_behind => "failed",
        Err(_) if report.facts.link.is_up() => "resynchronizing",
        Err(_) => "stale",
    }
}

/// The standing problem of a primary with a bad sector.
fn unreadable(config: &PairConfig, heard: &[Heard; 2]) -> Option<String> {
    config.servers.iter().zip(heard).find_map(|(address, heard)| {
        let report = heard.answer.as_ref().ok()?;
        let what = match report.checks.unreadable_at {
            Some(byte) => format!("cannot read the block at byte {byte}"),
            None => report.note.is_suspect.then(|| "has failed a request".to_owned())?,
        };
        Some(format!("the disk of {address} {what}, and is copied only once all of it is readable (docs/pair.md, A bad sector)"))
    })
}

/// The standing problem of disks with a volatile cache.
fn caches(config: &PairConfig, heard: &[Heard; 2]) -> Option<String> {
    let has_cache = |heard: &Heard| heard.answer.as_ref().is_ok_and(|last| last.facts.has_cache);
    let servers = config.servers.iter().zip(heard).filter(|(_, heard)| has_cache(heard));
    let addresses = Vec::from_iter(servers.map(|(address, _)| address.as_str()));
    if addresses.is_empty() {
        return None;
    }
    Some(format!(
        "the pool's disk has a volatile write cache on {}, with which a pair is not safe; switch a SATA disk's cache off, or \
         replace the disk by one with power-loss protection (docs/pair.md, Disks)",
        addresses.join(" and ")
    ))
}

fn with_standing(finding: Option<Finding>, problem: String) -> Option<Finding> {
    Some(match finding {
        Some(Finding { severity, message }) => {
            Finding { severity, message: format!("{message}. Also, {problem}") }
        }
        None => Finding { severity: Severity::Warning, message: problem },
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
    let primary_report = situation.seen(pair.primary).report();
    let facts = primary_report.map(|report| report.facts).unwrap_or_default();
    if facts.maintenance != Maintenance::Off {
        let end = appliance.site.command(Remedy::EndMaintenance);
        return found(
            Severity::Error,
            format!("I/O waits, because the primary {at} is in maintenance; run {end} there"),
        );
    }
    if !primary.is_serving {
        return found(Severity::Error, not_served(&appliance.name, situation, &pair, [primary, standby]));
    }
    if facts.has_stuck_request == Some(true) {
        return found(Severity::Error, format!("on the primary {at}, {STUCK_REQUEST}"));
    }
    if standby.copy == CURRENT && !standby.problem.is_empty() {
        let message = format!(
            "the standby {} is current, but may be unable to serve: {}",
            standby.address, standby.problem
        );
        return found(Severity::Warning, message);
    }
    let state = match standby_report.map(|report| (report.note.is_ahead, report.facts.link)) {
        None => "does not answer".to_owned(),
        Some((true, _)) => format!(
            "may have writes that the primary lost with its disk, and keeps them until {} chooses a copy",
            command(&appliance.name, FORCE)
        ),
        Some(_) if standby.copy == CURRENT => return None,
        Some(_) if !standby.problem.is_empty() => format!("fails: {}", standby.problem),
        Some(_)
            if situation.advice().wants_reading || primary_report.is_some_and(|it| it.note.is_suspect) =>
        {
            "keeps its old copy until the primary has read all of its own disk".to_owned()
        }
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

fn not_served(
    name: &ApplianceName,
    situation: &Situation<'_>,
    pair: &Pair,
    [primary, standby]: [&v1::PairServer; 2],
) -> String {
    let at = &primary.address;
    let other = &standby.address;
    let promotable = situation.promotable(pair);
    let why = match primary.copy.as_str() {
        // Without a current standby, the primary may have the ledger's permission to serve alone.
        _ if primary.link.is_empty()
            && let Err(refused) = promotable =>
        {
            return format!(
                "it is unknown whether I/O goes on, because the primary {at} does not answer; {refused}. Bring the primary back; {IF_LOST}"
            );
        }
        _ if primary.link.is_empty() => "does not answer".to_owned(),
        _ if !primary.problem.is_empty() => format!("fails: {}", primary.problem),
        CURRENT if standby.link.is_empty() && pair.phase != PairPhase::Alone => {
            return format!(
                "I/O waits, because the primary {at} has rebooted, and only the standby {other} can tell whether it lacks writes; \
                 bring that server back; {IF_LOST}"
            );
        }
        CURRENT => return format!("the primary {at} does not serve the pool yet"),
        _ => "has lost its disk, or acknowledged writes".to_owned(),
    };
    let remedy = match promotable.map(|report| &report.checks.obstacle) {
        Ok(Some(obstacle)) => format!("the standby {other} is current, but could not serve: {obstacle}"),
        Ok(None) | Err(Refused::Changing) => {
            format!("the standby {other} is current: run {}", command(name, "take-over"))
        }
        Err(Refused::StandbySilent) => format!("the standby {other} does not answer; bring it back"),
        Err(refused) => {
            format!("{refused}. Bring the primary back; the last resort is {}", command(name, FORCE))
        }
    };
    format!("I/O waits, because the primary {at} {why}; {remedy}")
}

fn without_record(appliance: &Appliance, situation: &Situation<'_>) -> String {
    let adopt = command(&appliance.name, "adopt");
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
            command(&appliance.name, FORCE)
        )
    } else {
        format!("both servers have to answer before the ledger can know which copy is current; {IF_LOST}")
    }
}

pub(super) fn without_arbiter(appliance: &Appliance) -> Finding {
    let message = format!(
        "the ledger has a mirrored pair, but the settings have no `pair.servers`, so I/O would stop at the loss of either \
         server; set that value. If the pool is on one server again, run {}",
        command(&appliance.name, "forget")
    );
    Finding { severity: Severity::Warning, message }
}

pub(super) fn refusal(appliance: &Appliance, request: Request, why: Refused) -> String {
    match (request, why) {
        (Request::TakeOver, Refused::Stale | Refused::Rebooted | Refused::NotAdopted) => format!(
            "{why}. Bring the primary back. If it is lost for good, power it off and run {}",
            command(&appliance.name, FORCE)
        ),
        _ => format!("{why}; nothing was changed"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use state_machine::ClusterId;

    use super::*;

    fn idle(side: Side) -> Report {
        let (note, facts, checks) = Default::default();
        Report { side, pair_id: 1, note, facts, checks, is_flushed: false, problem: None }
    }

    #[test]
    fn a_silent_primary_that_may_serve_alone_is_unknown_and_no_reason_for_force() {
        let pair = Pair::founded_by(1, Side::First);
        let situation = Situation {
            cluster: &ClusterId::parse("one").unwrap(),
            pair: Some(pair),
            servers: [Seen::SilentFor(Duration::from_secs(60)); 2],
            owns_pool: true,
            takes_over_automatically: false,
            unchanged_for: Duration::ZERO,
            misses_pool: false,
        };
        let text = not_served(&ApplianceName::default(), &situation, &pair, [&v1::PairServer::default(); 2]);
        assert!(text.contains("unknown") && !text.contains("I/O waits") && !text.contains(FORCE), "{text}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_network_is_not_blamed_for_the_time_in_which_the_primary_did_not_serve() {
        let (mut primary, mut standby) = (idle(Side::First), idle(Side::Second));
        let mut heard = [Heard::nothing(), Heard::nothing()];
        heard[0].note(Ok(primary.clone()));
        (primary.facts.is_primary, primary.facts.is_exporting) = (true, true);
        primary.facts.is_open = Some(true);
        standby.checks.misses_primary = true;

        for (seconds, expected) in [(0, AWAITS_PRIMARY), (9, AWAITS_PRIMARY), (1, MISSES_PRIMARY)] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            heard[0].note(Ok(primary.clone()));
            heard[1].note(Ok(standby.clone()));
            let situation = Situation {
                cluster: &ClusterId::parse("one").unwrap(),
                pair: Some(Pair::founded_by(1, Side::First)),
                servers: heard.each_ref().map(Heard::seen),
                owns_pool: true,
                takes_over_automatically: false,
                unchanged_for: Duration::ZERO,
                misses_pool: false,
            };
            assert_eq!(server(&situation, 1, &heard).problem, expected, "after {seconds} s more");
        }
    }

    #[test]
    fn a_late_server_is_described_by_its_last_report() {
        let heard = Heard { answer: Ok(idle(Side::First)), ..Heard::nothing() };
        let has_report =
            |seconds| unless_gone(Seen::SilentFor(Duration::from_secs(seconds)), &heard).report().is_some();
        assert_eq!([2, 3].map(has_report), [true, false]);
    }
}
