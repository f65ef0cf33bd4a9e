//! The threads of the shipped code. Each has a stack of its own, runs until it blocks, and is unwound if its process ends.
//!
//! No time passes while a thread runs, and each wait lasts until a later tick.

use std::cell::{Cell, RefCell};
use std::ptr;
use std::sync::LazyLock;
use std::time::Duration;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use parking_lot::Mutex;
use tasks::{BlockingWork, Scheduler, Work};
use tokio::time::Instant;

use crate::cluster::{TICK, duration_of};
use crate::rng::Rng;
use crate::server::Process;
use crate::world::World;

const STACK_BYTES: usize = 1 << 20;

/// Only differences matter.
static ORIGIN: LazyLock<Instant> = LazyLock::new(|| std::time::Instant::now().into());

/// What the running thread gets from `tasks`, and leaves there.
struct Turn {
    now: u64,
    since_1970: Duration,
    rng: Rng,
    started: Vec<BlockingWork>,
}

thread_local! {
    static TURN: RefCell<Turn> =
        const { RefCell::new(Turn { now: 0, since_1970: Duration::ZERO, rng: Rng(0), started: Vec::new() }) };
    /// That of the running thread.
    static YIELDER: Cell<*const Yielder<(), Duration>> = const { Cell::new(ptr::null()) };
}

pub(crate) fn instant_of(tick: u64) -> Instant {
    *ORIGIN + duration_of(tick)
}

struct Thread {
    process: Process,
    wakes_at: u64,
    stack: Coroutine<(), Duration, ()>,
}

/// Those of one server.
#[derive(Default)]
pub(crate) struct Threads {
    threads: Vec<Thread>,
    /// The memory of ended threads: new memory takes system calls.
    spare: Vec<DefaultStack>,
}

impl Threads {
    pub(crate) fn start(&mut self, process: Process, work: BlockingWork) {
        let new = || DefaultStack::new(STACK_BYTES).expect("there is memory for a stack");
        let memory = self.spare.pop().unwrap_or_else(new);
        let stack = Coroutine::with_stack(memory, |yielder: &Yielder<(), Duration>, ()| {
            YIELDER.set(yielder);
            work();
        });
        self.threads.push(Thread { process, wakes_at: 0, stack });
    }

    /// Gives each thread that is due its turn. One of them may bring about a fault that ends or freezes the others.
    pub(crate) fn step(&mut self, world: &Mutex<World>, at: usize) {
        let mut index = 0;
        while let Some(thread) = self.threads.get_mut(index) {
            let mut locked = world.lock();
            if locked.servers[at].has_ended(thread.process) {
                drop(locked);
                thread.stack.force_unwind();
            } else if locked.is_awake(at) && locked.now >= thread.wakes_at {
                let rng = Rng(locked.rng.number());
                TURN.set(Turn { now: locked.now, since_1970: locked.since_1970(), rng, started: Vec::new() });
                drop(locked);
                let process = thread.process;
                thread.resume().into_iter().for_each(|work| self.start(process, work));
            }
            if self.threads[index].stack.done() {
                self.spare.push(self.threads.remove(index).stack.into_stack());
            } else {
                index += 1;
            }
        }
    }
}

impl Thread {
    /// Returns the threads that it has started.
    fn resume(&mut self) -> Vec<BlockingWork> {
        let outer = tasks::enter(Some(&Ticks));
        let result = self.stack.resume(());
        YIELDER.set(ptr::null());
        tasks::enter(outer);
        TURN.with_borrow_mut(|turn| {
            if let CoroutineResult::Yield(duration) = result {
                self.wakes_at = turn.now + duration.as_nanos().div_ceil(TICK.as_nanos()).max(1) as u64;
            }
            std::mem::take(&mut turn.started)
        })
    }
}

struct Ticks;

impl Scheduler for Ticks {
    fn now(&self) -> Instant {
        instant_of(TURN.with_borrow(|turn| turn.now))
    }

    fn since_boot(&self) -> Duration {
        self.now() - *ORIGIN
    }

    fn since_1970(&self) -> Duration {
        TURN.with_borrow(|turn| turn.since_1970)
    }

    fn random(&self) -> u64 {
        TURN.with_borrow_mut(|turn| turn.rng.number())
    }

    fn sleep_until(&self, _: Instant) -> Work {
        unreachable!("a pair's worker has only threads")
    }

    fn spawn(&self, _: Work) {
        unreachable!("a pair's worker has only threads")
    }

    fn start_thread(&self, work: BlockingWork) {
        TURN.with_borrow_mut(|turn| turn.started.push(work));
    }

    #[expect(
        unsafe_code,
        reason = "the yielder is on the stack of the running thread, which has set it and not ended"
    )]
    fn block_for(&self, duration: Duration) {
        let yielder = YIELDER.replace(ptr::null());
        unsafe { yielder.as_ref() }.expect("only a thread blocks").suspend(duration);
        YIELDER.set(yielder);
    }
}
