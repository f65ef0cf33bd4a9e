//! A mirrored pair with writers that verify each acknowledged block.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use proto::operator::v1::{ListAppliancesRequest, Pair};
use tests::ctl::{ctl, ctl_ok};
use tests::requests::{PATIENCE_MS, eventually_within};
use tests::vm::{Kernel, NODES, Origin, PAIR, POOL, ServerPair, VmLab};

use crate::volume::{Kind, Volume};
use crate::writer::{PROGRESS_MS, Writer};

/// Class parameters that save time in the faults of which nodes get no notice.
const SHORT_PAUSES: [(&str, &str); 2] = [("reconnectDelay", "1"), ("keepAliveTmo", "1")];
/// Long enough for a complete resynchronization.
const STATE_MS: u64 = 400_000;
/// Overwrites the volume's last blocks, which records never reach, so many at a time and with so many microseconds between the
/// rounds. Unlike the agent's writer, dd dies of SIGPIPE.
const OVERWRITE: &str = r#"while :; do dd if=/dev/urandom of="$0" bs=4k seek=$((16384 - $1)) count=$1 oflag=direct status=none; usleep $2; done"#;
/// Under the busy writers, a disk is then in a flush for most of the time. More writes of less time would leave an emulated server
/// no processor for its logins.
const FLUSH_MS: u64 = 30;
/// The start of the standing problem of disks with a cache.
pub(crate) const CACHE_PROBLEM: &str = "the pool's disk has a volatile write cache";
/// And of the one that lasts until the next verification.
const DIFFERED: &str = "the copies differed in the last verification";

pub(crate) fn is_alone(pair: &Pair) -> bool {
    pair.phase == "alone" && pair.servers.iter().any(|server| server.is_serving)
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Choices {
    /// That of both servers.
    pub(crate) kernel: Kernel,
    /// Parameters of the volumes' class.
    pub(crate) class: &'static [(&'static str, &'static str)],
    pub(crate) takes_over_automatically: bool,
    pub(crate) origin: Origin,
    /// Both nodes also overwrite blocks in bursts, and each flush takes time.
    pub(crate) is_busy: bool,
}

impl Choices {
    pub(crate) const MANUAL: Self = Self {
        kernel: Kernel::New,
        class: &SHORT_PAUSES,
        takes_over_automatically: false,
        origin: Origin::Present,
        is_busy: true,
    };
    pub(crate) const AUTOMATIC: Self = Self { takes_over_automatically: true, ..Self::MANUAL };
}

pub(crate) struct Mirrored<'a> {
    pub(crate) lab: &'a mut VmLab,
    pub(crate) servers: ServerPair,
    /// On a thin volume, and on a preallocated one, whose writes need no log.
    pub(crate) writers: Vec<(Volume, Writer, &'static str)>,
    choices: Choices,
    began: Instant,
}

impl<'a> Mirrored<'a> {
    /// The pool is in use before it gets its second server, unless the pair is of a release.
    pub(crate) async fn start(lab: &'a mut VmLab, choices: Choices) -> Result<Self> {
        // A node keeps a writer's log under the volume's name, also after the case.
        static STARTED: AtomicU32 = AtomicU32::new(0);
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        let servers = ServerPair::add_single_to(lab, choices.kernel, choices.origin).await?;
        let mut this = Self { lab, servers, writers: Vec::new(), choices, began: Instant::now() };
        // The single server has today's program, whose first attachment would raise the pool's format above the release's.
        let is_released = choices.origin == Origin::Released;
        if is_released {
            this.servers.mirror(this.lab, choices.takes_over_automatically).await?;
            this.until_whole().await.context("the first copy")?;
        }
        for (node, is_preallocated) in [(NODES[0], "false"), (NODES[1], "true")] {
            let mut volume =
                this.volume(&format!("mirrored-{number}-{node}"), ("preallocated", is_preallocated)).await?;
            volume.await_preallocation(this.servers.guest(0)).await?;
            volume.bring(this.lab, node).await?;
            let writer = Writer::start_slowly(this.lab, node, &volume).await?;
            this.writers.push((volume, writer, node));
        }
        this.start_overwriting().await?;
        if !is_released {
            this.servers.mirror(this.lab, choices.takes_over_automatically).await?;
        }
        this.expect_healed("a pool in use gets a second server").await?;
        Ok(this)
    }

    /// Each request waits behind a flush, so copies and checks of a whole volume would take many minutes with slow ones.
    fn set_slow_flushes(&self, are_slow: bool) {
        let flush_ms = if are_slow && self.choices.is_busy { FLUSH_MS } else { 0 };
        (0..2).for_each(|index| self.servers.disk(index).set_flush_ms(flush_ms));
    }

    /// The writers whose nodes also overwrite blocks.
    fn overwriters(&self) -> &[(Volume, Writer, &'static str)] {
        if self.choices.is_busy { &self.writers } else { &self.writers[..1] }
    }

    pub(crate) async fn start_overwriting(&self) -> Result<()> {
        let (blocks, pause_us) = if self.choices.is_busy { ("8", "500000") } else { ("1", "300000") };
        for (volume, _, node) in self.overwriters() {
            let argv = ["sh", "-euc", OVERWRITE, &volume.data(), blocks, pause_us];
            self.lab.guest(node)?.spawn("overwrite", &argv).await?;
        }
        Ok(())
    }

    pub(crate) async fn stop_overwriting(&self) -> Result<()> {
        for (_, _, node) in self.overwriters() {
            let guest = self.lab.guest(node)?;
            guest.kill("overwrite").await?;
            guest.eventually("dd has ended", PATIENCE_MS, async || guest.sh("! pidof dd").await).await?;
        }
        Ok(())
    }

    pub(crate) async fn volume(&self, name: &str, parameter: (&str, &str)) -> Result<Volume> {
        let parameters = [self.choices.class, &[("pools", PAIR), parameter]].concat();
        Volume::create(self.lab, name, Kind::Block, &parameters).await
    }

    pub(crate) fn set_nodes_frozen(&self, is_frozen: bool) -> Result<()> {
        NODES.into_iter().try_for_each(|node| self.lab.set_frozen(node, is_frozen))
    }

    /// As the leader sees it.
    pub(crate) async fn state(&mut self) -> Result<Pair> {
        let cluster = self.lab.cluster();
        let leader = cluster.leader(Duration::from_millis(PATIENCE_MS)).await?.name;
        let listed =
            cluster.operator(&leader)?.list_appliances(ListAppliancesRequest { only_pairs: true }).await?;
        listed.into_inner().appliances.pop().and_then(|appliance| appliance.pair).context("there is no pair")
    }

    pub(crate) async fn until(&mut self, what: &str, holds: impl Fn(&Pair) -> bool) -> Result<Pair> {
        eventually_within(STATE_MS, what, async || {
            let pair = self.state().await?;
            ensure!(holds(&pair), "{pair:?}");
            Ok(pair)
        })
        .await
    }

    /// Until the script succeeds on this server.
    pub(crate) async fn until_on(&self, index: usize, script: &str) -> Result<()> {
        let server = self.servers.guest(index);
        server.eventually(script, PROGRESS_MS, async || server.sh(script).await).await.map(drop)
    }

    pub(crate) async fn until_served_by(&mut self, index: usize) -> Result<()> {
        self.until("the other server serves", |now| now.servers[index].is_serving).await.map(drop)
    }

    pub(crate) async fn until_alone(&mut self) -> Result<()> {
        self.until("the primary goes on alone", is_alone).await.map(drop)
    }

    /// The indexes of the primary and the standby.
    pub(crate) async fn roles(&mut self) -> Result<(usize, usize)> {
        let primary = self.state().await?.servers.iter().position(|server| server.role == "primary");
        primary.map(|primary| (primary, 1 - primary)).context("there is no primary")
    }

    pub(crate) async fn ctl(&mut self, words: &[&str]) -> Result<String> {
        ctl_ok(self.lab.cluster(), &[&["pair"], words].concat()).await
    }

    pub(crate) async fn expect_refused(&mut self, words: &[&str], why: &str) -> Result<()> {
        let output = ctl(self.lab.cluster(), &[&["pair"], words].concat()).await?;
        ensure!(
            !output.success && output.stderr.contains(why),
            "{words:?}: {}{}",
            output.stdout,
            output.stderr
        );
        Ok(())
    }

    pub(crate) async fn expect_progress(&self) -> Result<()> {
        try_join_all(self.writers.iter().map(|(_, writer, _)| writer.expect_progress())).await?;
        for (_, _, node) in self.overwriters() {
            let ended = self.lab.guest(node)?.ended("overwrite").await?;
            ensure!(ended.is_none(), "dd on {node} has failed (141 is SIGPIPE): {ended:?}");
        }
        Ok(())
    }

    pub(crate) async fn until_whole(&mut self) -> Result<()> {
        let is_whole = |pair: &Pair| {
            let is_sound = pair.problem.is_empty()
                || [CACHE_PROBLEM, DIFFERED].iter().any(|it| pair.problem.starts_with(it));
            pair.current_copies == 2 && is_sound && pair.phase == "mirrored"
        };
        self.until("the pair is whole", is_whole).await.map(drop)
    }

    /// Both copies are current and equal, I/O goes on, and the primary has every acknowledged record.
    pub(crate) async fn expect_healed(&mut self, after: &str) -> Result<()> {
        self.set_slow_flushes(false);
        self.until_whole().await.with_context(|| after.to_owned())?;
        self.expect_records().await.with_context(|| after.to_owned())?;
        self.expect_equal_disks().await.with_context(|| after.to_owned())?;
        println!("vm: {:6.1} s  {after}", self.began.elapsed().as_secs_f64());
        Ok(())
    }

    pub(crate) async fn expect_records(&self) -> Result<()> {
        self.set_slow_flushes(false);
        self.expect_progress().await?;
        let check = async |(_, writer, node): &(Volume, Writer, &str)| {
            writer.check(self.lab, node, writer.acknowledged().await?).await
        };
        try_join_all(self.writers.iter().map(check)).await?;
        self.set_slow_flushes(true);
        Ok(())
    }

    /// Compares the disks' images on the host, so it does not depend on DRBD.
    async fn expect_equal_disks(&mut self) -> Result<()> {
        let (primary, standby) = self.roles().await?;
        let server = self.servers.guest(primary);
        let bytes = 512 * server.sh("cat /sys/block/drbd4420/size").await?.parse::<usize>()?;
        server.sh(&format!("fsfreeze --freeze {POOL}; sync /dev/vda")).await?;
        self.servers.guest(standby).sh("sync /dev/vda").await?;
        let blocks = self.servers.disk(primary).differences(self.servers.disk(standby), bytes);
        server.sh(&format!("fsfreeze --unfreeze {POOL}")).await?;
        let blocks = blocks?;
        ensure!(
            blocks.is_empty(),
            "the copies differ in {} blocks, from block {:?} on",
            blocks.len(),
            blocks.first()
        );
        Ok(())
    }

    /// What `storage-server verify` prints on the primary.
    pub(crate) async fn verify(&mut self) -> Result<String> {
        let (primary, _) = self.roles().await?;
        let (argv, limit) = (["rds-csi", "storage-server", "verify"], Duration::from_millis(STATE_MS));
        let output = self.servers.guest(primary).try_run(&argv, "", limit).await?;
        Ok(output.stdout + &output.stderr)
    }

    /// What `storage-server repair` prints on the primary, if it keeps the version of this server.
    pub(crate) async fn repair(&mut self, kept: usize) -> Result<String> {
        let (primary, _) = self.roles().await?;
        self.servers
            .guest(primary)
            .sh(&format!("rds-csi storage-server repair --keep {}", ["first", "second"][kept]))
            .await
    }

    pub(crate) async fn expect_equal_copies(&mut self) -> Result<()> {
        let printed = self.verify().await?;
        ensure!(printed.contains("the copies are equal"), "{printed}");
        Ok(())
    }

    /// Removes the pair from the lab, or shows the servers' consoles if the case has failed.
    pub(crate) async fn finish(mut self, result: Result<()>) -> Result<()> {
        if result.is_err() {
            for index in 0..2 {
                let console = self.servers.console(index);
                let lines = Vec::from_iter(console.lines());
                println!(
                    "--- the end of server {index}\n{}",
                    lines[lines.len().saturating_sub(60)..].join("\n")
                );
            }
            return result;
        }
        self.stop_overwriting().await?;
        for (mut volume, writer, node) in self.writers.drain(..) {
            writer.stop().await?;
            volume.take(self.lab, node).await?;
            volume.delete(self.lab).await?;
        }
        self.servers.remove_from(self.lab).await
    }
}
