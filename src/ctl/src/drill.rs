//! `ctl drill leader`: ends the leader's term, and measures how long CSI calls to a follower wait.

use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use clap::Subcommand;
use commands::Failure;
use commands::table::Table;
use proto::operator::v1::{EndLeadershipRequest, ProbeRequest};
use serde::Serialize;
use tonic::Code;

use super::{Access, call, status};

/// Requests before the drill, and again after the change of leader.
const QUIET_REQUESTS: usize = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug, Subcommand)]
pub(super) enum Drill {
    /// Transfer leadership to another replica, and show how long CSI calls waited
    ///
    /// The calls go to a follower's CSI socket, and unpublish a volume that does not exist. No volume is changed, and
    /// the I/O of pods and VMs does not depend on the controllers.
    Leader {
        /// End the leader's process instead, as in a crash; kubelet restarts it
        #[arg(long)]
        kill: bool,
    },
}

#[derive(Debug, Serialize)]
pub(super) struct Report {
    killed: bool,
    old_leader: String,
    old_term: u64,
    new_term: u64,
    /// The median duration of a request before the drill.
    usual_ms: f64,
    /// The longest time between two accepted requests.
    gap_ms: f64,
    failed_requests: u64,
}

/// The replicas that a drill uses.
struct Roles {
    leader_name: String,
    term: u64,
    leader: call::Client,
    follower: call::Client,
}

impl Drill {
    pub(super) async fn run(&self, access: &Access, deadline: Duration) -> Result<Report, Failure> {
        let Self::Leader { kill } = *self;
        let drill = async {
            let mut roles = Roles::find(access, deadline).await?;
            if kill && std::env::var("HOSTNAME").is_ok_and(|host| host == roles.leader_name) {
                eprintln!(
                    "this command would end with {}, so another replica becomes the leader first",
                    roles.leader_name
                );
                roles.measure(false).await?;
                roles = Roles::find(access, deadline).await?;
            }
            Ok(roles.measure(kill).await?)
        };
        let late =
            || Failure::Unavailable("the drill did not end before --deadline; see `ctl status`".to_owned());
        tokio::time::timeout(deadline, drill).await.map_err(|_| late())?
    }
}

impl Roles {
    async fn find(access: &Access, deadline: Duration) -> Result<Self, Failure> {
        let proto::status::Report { reply, answers, .. } = status::fetch(access, deadline).await?;
        if let Some(silent) = answers.iter().find(|answer| answer.error.is_some()) {
            return Err(anyhow!("a drill needs all voters, and {} does not answer", silent.endpoint).into());
        }
        let leader = reply.replicas.iter().find(|replica| Some(replica.id) == reply.leader_id);
        let leader = leader.context("a drill needs a leader; see `ctl status`")?;
        let client = |leads: bool| {
            let mut endpoints = access.channels().zip(&answers);
            let found = endpoints.find(|(_, answer)| (answer.replica_id == Some(leader.id)) == leads);
            let ((_, channel), _) =
                found.context("a drill needs the endpoints of the leader and of a follower")?;
            anyhow::Ok(call::client(channel, deadline))
        };
        Ok(Self {
            leader_name: leader.name.clone(),
            term: reply.term,
            leader: client(true)?,
            follower: client(false)?,
        })
    }

    async fn measure(self, kill: bool) -> anyhow::Result<Report> {
        let Self { leader_name, term, mut leader, mut follower } = self;
        probe(&mut leader).await?;
        let mut usual = Vec::new();
        for _ in 0..QUIET_REQUESTS {
            let begun = Instant::now();
            probe(&mut follower).await?;
            usual.push(begun.elapsed());
        }
        usual.sort_unstable();
        let mut report = Report {
            killed: kill,
            old_leader: leader_name,
            old_term: term,
            new_term: term,
            usual_ms: millis(usual[QUIET_REQUESTS / 2]),
            gap_ms: 0.0,
            failed_requests: 0,
        };
        let end = async {
            match leader.end_leadership(EndLeadershipRequest { term, kill }).await {
                Ok(_) => Ok(()),
                // A process that exits does not reply. Only an error of the connection has a source.
                Err(status) if kill && std::error::Error::source(&status).is_some() => Ok(()),
                Err(status) => Err(anyhow!(call::describe(&status))),
            }
        };
        let watch = async {
            let (mut accepted_at, mut after_change) = (Instant::now(), 0);
            while after_change < QUIET_REQUESTS {
                let Ok(seen) = probe(&mut follower).await else {
                    report.failed_requests += 1;
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                };
                report.gap_ms = report.gap_ms.max(millis(accepted_at.elapsed()));
                (accepted_at, report.new_term) = (Instant::now(), seen);
                after_change += usize::from(seen > term);
            }
            anyhow::Ok(())
        };
        tokio::try_join!(end, watch)?;
        Ok(report)
    }
}

/// Makes one CSI call, and returns the term.
async fn probe(client: &mut call::Client) -> anyhow::Result<u64> {
    match client.probe(ProbeRequest {}).await {
        Ok(reply) => Ok(reply.into_inner().term),
        Err(status) if status.code() == Code::Unimplemented => {
            bail!("a controller is too old for drills; upgrade all first")
        }
        Err(status) => bail!(call::describe(&status)),
    }
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

pub(super) fn render(report: &Report) -> String {
    let mut facts = Table::without_headers();
    facts.row([if report.killed { "killed" } else { "handed over" }.to_owned(), report.old_leader.clone()]);
    facts.row(["term".to_owned(), format!("{} -> {}", report.old_term, report.new_term)]);
    facts.row(["usual request".to_owned(), format!("{:.1} ms", report.usual_ms)]);
    facts.row(["gap".to_owned(), format!("{:.1} ms", report.gap_ms)]);
    facts.row(["failed requests".to_owned(), report.failed_requests.to_string()]);
    facts.render()
}
