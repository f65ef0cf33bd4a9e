//! Runs each loop of the controller. A loop of the leader is a [`Duty`]: it begins with a term and ends with it, so it has no state
//! of an earlier term, and never asks whether it leads.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;

use backend::BackendError;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use replica::{LeaderTerm, Replica};
use state_machine::{ApplianceName, State};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Lead, Panicked, Supervisor};
use crate::pools::executor::StepRunner;
use crate::pools::{Appliance, Appliances};

/// A task of the leader. `Given` is the term, a [`Led`] appliance, or all of them.
#[tonic::async_trait]
pub(crate) trait Duty<Given>: Send + Sync + 'static {
    /// Is dropped at any point once what it was given is lost.
    async fn run(&self, given: Given);

    /// Follows each run, before the next one begins.
    fn end(&self) {}
}

/// An appliance in one term and one epoch of the ledger, which together make the term of its fence.
#[derive(Clone)]
pub(crate) struct Led {
    pub(crate) term: u64,
    pub(crate) appliance: Arc<Appliance>,
    /// With the client of this term.
    pub(crate) runner: StepRunner,
    /// The result of the executor's last attempt to write the term to the appliance.
    pub(crate) begun: watch::Sender<Option<Result<(), BackendError>>>,
}

pub(crate) type LedAppliances = BTreeMap<ApplianceName, Led>;

/// Starts one duty.
type Start<Given> = Box<dyn Fn(&Shift, &Given) + Send + Sync>;

pub(crate) struct Runner {
    duties: Duties,
    panics: mpsc::UnboundedReceiver<Panicked>,
    always: Vec<(&'static str, BoxFuture<'static, ()>)>,
}

struct Duties {
    replica: Replica,
    appliances: Appliances,
    supervisor: Supervisor,
    of_term: Vec<Start<u64>>,
    of_epoch: Vec<Start<LedAppliances>>,
}

impl Runner {
    pub(crate) fn new(replica: Replica, appliances: Appliances) -> Self {
        let (supervisor, panics) = Supervisor::new();
        let duties = Duties { replica, appliances, supervisor, of_term: Vec::new(), of_epoch: Vec::new() };
        Self { duties, panics, always: Vec::new() }
    }

    pub(crate) fn supervisor(&self) -> Supervisor {
        self.duties.supervisor.clone()
    }

    /// A task of every replica.
    pub(crate) fn always(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.always.push((name, Box::pin(task)));
    }

    pub(crate) fn in_each_term(&mut self, name: &'static str, duty: impl Duty<u64>) {
        let duty = Arc::new(duty);
        self.duties.of_term.push(Box::new(move |shift, term| shift.start(name, duty.clone(), *term)));
    }

    /// The duty also begins again after a restore or a rebuild, which raises the epoch.
    pub(crate) fn on_all_appliances(&mut self, name: &'static str, duty: impl Duty<LedAppliances>) {
        let duty = Arc::new(duty);
        self.duties.of_epoch.push(Box::new(move |shift, all| shift.start(name, duty.clone(), all.clone())));
    }

    /// The same for one appliance.
    pub(crate) fn on_appliance(&mut self, name: &'static str, on: &Appliance, duty: impl Duty<Led>) {
        let (duty, on) = (Arc::new(duty), on.name.clone());
        self.duties.of_epoch.push(Box::new(move |shift, all| {
            if let Some(led) = all.get(&on) {
                shift.start(name, duty.clone(), led.clone());
            }
        }));
    }

    /// Runs until `stop`, at which the tasks end too. After an error the process has to end.
    pub(crate) async fn run(self, stop: CancellationToken) -> Result<(), Panicked> {
        let Self { duties, mut panics, always } = self;
        for (name, task) in always {
            duties.supervisor.spawn(name, until(stop.clone(), task));
        }
        tokio::select! {
            biased;
            Some(panicked) = panics.next() => Err(panicked),
            () = until(stop.clone(), duties.follow_leadership(&stop)) => Ok(()),
        }
    }
}

impl Duties {
    async fn follow_leadership(&self, stop: &CancellationToken) {
        // The replica keeps the channel open.
        let mut leadership = self.replica.watch_leadership();
        while let Ok(Some(LeaderTerm { term, .. })) = leadership.wait_for(Option::is_some).await {
            let is_lost = leadership.wait_for(|now| now.is_none_or(|now| now.term != term));
            self.lead(term, is_lost.map(drop), stop).await;
        }
    }

    async fn lead(&self, term: u64, is_lost: impl Future<Output = ()>, stop: &CancellationToken) {
        let (mut is_lost, mut applied) = (std::pin::pin!(is_lost), self.replica.watch_applied());
        let epoch = || self.replica.read_local(State::epoch);
        let (mut known_epoch, all) = (epoch(), self.take_appliances(term));
        let of_term = Shift::of(&self.of_term, &term, &self.supervisor, stop);
        let mut of_epoch = Shift::of(&self.of_epoch, &all, &self.supervisor, stop);
        loop {
            tokio::select! {
                biased;
                () = &mut is_lost => break,
                Ok(()) = applied.changed() => {}
            }
            if std::mem::replace(&mut known_epoch, epoch()) != known_epoch {
                of_epoch.end().await;
                of_epoch = Shift::of(&self.of_epoch, &self.take_appliances(term), &self.supervisor, stop);
            }
        }
        *self.appliances.leading().0.lock() = None;
        futures::join!(of_term.end(), of_epoch.end());
    }

    /// Gives each appliance a new client. Actions that are still running keep their old one, with its term.
    fn take_appliances(&self, term: u64) -> LedAppliances {
        let led = |appliance: &Arc<Appliance>| {
            let (runner, begun) = (appliance.reader.for_another_term(), watch::Sender::new(None));
            (appliance.name.clone(), Led { term, appliance: appliance.clone(), runner, begun })
        };
        let all = LedAppliances::from_iter(self.appliances.iter().map(led));
        let clients = all.iter().map(|(name, led)| (name.clone(), led.runner.backend.clone())).collect();
        *self.appliances.leading().0.lock() = Some(Lead { term, clients });
        all
    }
}

/// The duties that end together.
struct Shift {
    supervisor: Supervisor,
    is_over: CancellationToken,
    /// Each duty has a sender until it has ended.
    running: (mpsc::UnboundedSender<Infallible>, mpsc::UnboundedReceiver<Infallible>),
}

impl Shift {
    fn of<Given>(
        duties: &[Start<Given>],
        given: &Given,
        supervisor: &Supervisor,
        stop: &CancellationToken,
    ) -> Self {
        let shift =
            Self { supervisor: supervisor.clone(), is_over: stop.child_token(), running: mpsc::unbounded() };
        duties.iter().for_each(|start| start(&shift, given));
        shift
    }

    fn start<Given: Send + 'static>(&self, name: &'static str, duty: Arc<impl Duty<Given>>, given: Given) {
        let (is_over, running) = (self.is_over.clone(), self.running.0.clone());
        self.supervisor.spawn(name, async move {
            until(is_over, duty.run(given)).await;
            duty.end();
            drop(running);
        });
    }

    async fn end(self) {
        let Self { is_over, running: (own, mut others), .. } = self;
        is_over.cancel();
        drop(own);
        others.next().await;
    }
}

/// Returns at `end` and no sooner. From then on the task is not polled again.
async fn until(end: CancellationToken, task: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = end.cancelled() => {}
        () = async { task.await; pending().await } => {}
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::task::yield_now;

    use super::*;

    /// Notes each start, each poll and each end.
    #[derive(Default)]
    struct Diary(Mutex<Vec<String>>);

    #[tonic::async_trait]
    impl Duty<u64> for Diary {
        async fn run(&self, term: u64) {
            assert!(term > 0, "a planned panic");
            loop {
                self.0.lock().push(format!("works in {term}"));
                yield_now().await;
            }
        }

        fn end(&self) {
            self.0.lock().push("ends".to_owned());
        }
    }

    fn duties(diary: &Arc<Diary>) -> [Start<u64>; 1] {
        let diary = diary.clone();
        [Box::new(move |shift, term| shift.start("diary", diary.clone(), *term))]
    }

    #[tokio::test]
    async fn a_duty_does_nothing_after_its_term_and_has_ended_before_the_next() {
        let (diary, (supervisor, _panics)) = (Arc::<Diary>::default(), Supervisor::new());
        for term in [1, 2] {
            let shift = Shift::of(&duties(&diary), &term, &supervisor, &CancellationToken::new());
            while diary.0.lock().is_empty() {
                yield_now().await;
            }
            let work = std::mem::take(&mut *diary.0.lock());
            assert!(work.iter().all(|line| *line == format!("works in {term}")), "{work:?}");
            shift.end().await;
            assert_eq!(std::mem::take(&mut *diary.0.lock()), ["ends"]);
        }
    }

    #[tokio::test]
    async fn a_panic_is_reported_with_the_name_of_its_task() {
        let (supervisor, mut panics) = Supervisor::new();
        let _shift = Shift::of(&duties(&Arc::default()), &0, &supervisor, &CancellationToken::new());
        assert_eq!(
            panics.next().await,
            Some(Panicked { task: "diary", message: "a planned panic".to_owned() })
        );
    }
}
