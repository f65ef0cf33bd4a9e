//! Clients that continuously create, publish and unpublish volumes, through all replicas in turn, while a
//! test disturbs the cluster. They check that no acknowledged change is lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use csi_client::{Csi, create};
use proto::csi::v1::ControllerGetVolumeResponse;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::Lab;
use crate::requests::{MIB, retry};

/// Number of clients. Each uses its own volumes.
const CALLERS: usize = 6;

/// Acknowledgements that every client must get between two disturbances. This also gives slow operations,
/// such as the creation of a disk, the time to finish: they never would if leaders were killed too often.
const ACKNOWLEDGED_BETWEEN: usize = 3;

/// Each client starts with one volume, and creates another after this many steps.
const STEPS_PER_VOLUME: usize = 10;
const MOST_VOLUMES: usize = 6;

/// The node to which each volume is published, according to the acknowledgements.
type Acknowledged = BTreeMap<String, Option<&'static str>>;

/// The running clients.
#[derive(Debug)]
pub struct Callers {
    replicas: Vec<Csi>,
    enough: Arc<AtomicBool>,
    counted: watch::Receiver<[usize; CALLERS]>,
    tasks: JoinSet<Result<Caller>>,
}

impl Callers {
    /// Starts the clients.
    pub fn start(lab: &Lab) -> Result<Self> {
        let replicas: Vec<Csi> = lab.controllers().iter().map(|name| lab.csi(name)).collect::<Result<_>>()?;
        let enough = Arc::new(AtomicBool::new(false));
        let (count, counted) = watch::channel([0_usize; CALLERS]);
        let mut tasks = JoinSet::new();
        for number in 0..CALLERS {
            let (enough, count) = (enough.clone(), count.clone());
            let mut caller = Caller::new(number, replicas.clone());
            tasks.spawn(async move {
                while !enough.load(Ordering::Relaxed) {
                    caller.step().await.with_context(|| format!("caller {number}"))?;
                    count.send_modify(|count| count[number] += 1);
                }
                anyhow::Ok(caller)
            });
        }
        Ok(Self { replicas, enough, counted, tasks })
    }

    /// Waits until every client got `ACKNOWLEDGED_BETWEEN` more acknowledgements.
    pub async fn wait_for_progress(&mut self) -> Result<()> {
        let until = self.counted.borrow().map(|count| count + ACKNOWLEDGED_BETWEEN);
        let has_progress =
            |count: &[usize; CALLERS]| count.iter().zip(&until).all(|(count, until)| count >= until);
        tokio::select! {
            progress = self.counted.wait_for(has_progress) => drop(progress?),
            // A client ends early only with an error, which is returned.
            Some(ended) = self.tasks.join_next() => drop(ended??),
        }
        Ok(())
    }

    /// Stops the clients, and fails unless every replica returns what was acknowledged. Returns the longest
    /// duration of a call, including its retries.
    pub async fn finish(self) -> Result<Duration> {
        self.enough.store(true, Ordering::Relaxed);
        let mut slowest = Duration::ZERO;
        for caller in self.tasks.join_all().await {
            let caller = caller?;
            slowest = slowest.max(caller.slowest);
            for (id, node) in caller.acknowledged {
                for csi in &self.replicas {
                    expect_published(&id, node, retry("get", || csi.get(&id)).await)?;
                }
            }
        }
        Ok(slowest)
    }
}

/// One client.
#[derive(Debug)]
struct Caller {
    number: usize,
    replicas: Vec<Csi>,
    turn: usize,
    steps: usize,
    acknowledged: Acknowledged,
    /// The last generation in a publish context, by volume. It must increase.
    generations: BTreeMap<String, u64>,
    slowest: Duration,
}

impl Caller {
    fn new(number: usize, replicas: Vec<Csi>) -> Self {
        Self {
            number,
            replicas,
            turn: number,
            steps: 0,
            acknowledged: BTreeMap::new(),
            generations: BTreeMap::new(),
            slowest: Duration::ZERO,
        }
    }

    /// The next replica: each call goes to another one.
    fn next(&mut self) -> Csi {
        self.turn += 1;
        self.replicas[self.turn % self.replicas.len()].clone()
    }

    /// Measures the duration of a call.
    async fn timed<T>(&mut self, call: impl Future<Output = Result<T>>) -> Result<T> {
        let begun = Instant::now();
        let answer = call.await;
        self.slowest = self.slowest.max(begun.elapsed());
        answer
    }

    /// Creates, publishes or unpublishes one volume, and checks the result through another replica.
    async fn step(&mut self) -> Result<()> {
        let count = self.acknowledged.len();
        self.steps += 1;
        if count == 0 || (count < MOST_VOLUMES && self.steps.is_multiple_of(STEPS_PER_VOLUME)) {
            let name = format!("caller-{}-volume-{count}", self.number);
            let csi = self.next();
            let answer = self.timed(retry("create", || csi.create(create(&name, MIB)))).await?;
            self.acknowledged.insert(answer.volume_id, None);
            return Ok(());
        }
        let csi = self.next();
        let at = self.steps % count;
        let (id, node) =
            self.acknowledged.iter().nth(at).map(|(id, node)| (id.clone(), *node)).context("no volumes")?;
        let now = match node {
            None => {
                let node = if self.steps.is_multiple_of(3) { "node-a" } else { "node-b" };
                let answer = self.timed(retry("publish", || csi.publish(&id, node))).await?;
                let generation: u64 = answer.get("generation").context("no generation")?.parse()?;
                let before = self.generations.insert(id.clone(), generation);
                ensure!(
                    before.is_none_or(|before| before < generation),
                    "the generation of {id} did not increase: {before:?}, then {generation}"
                );
                Some(node)
            }
            Some(node) => {
                self.timed(retry("unpublish", || csi.unpublish(&id, node))).await?;
                None
            }
        };
        self.acknowledged.insert(id.clone(), now);
        let csi = self.next();
        let found = self.timed(retry("get", || csi.get(&id))).await;
        expect_published(&id, now, found)
    }
}

/// Fails unless the read returns what was acknowledged.
fn expect_published(
    id: &str,
    node: Option<&'static str>,
    found: Result<ControllerGetVolumeResponse>,
) -> Result<()> {
    let found = found.with_context(|| format!("cannot read {id}, whose creation was acknowledged"))?;
    let nodes = found.status.map(|status| status.published_node_ids).unwrap_or_default();
    ensure!(
        nodes.iter().map(String::as_str).eq(node),
        "{id} is published to {nodes:?}, but {node:?} was acknowledged"
    );
    Ok(())
}
