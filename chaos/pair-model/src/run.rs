//! The course of one seed.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::machine::Machine;
use crate::programs::{self, serve};
use crate::server::Process;
use crate::threads::Threads;
use crate::world::{SECOND, World};

/// Longer than any fault lasts, and than any message is delayed.
const RECOVERY_LIMIT: u64 = 400 * SECOND;
/// How long an operator watches a pair that does not recover.
const PATIENCE: u64 = 130 * SECOND;

pub(crate) struct Run {
    threads: [Threads; 2],
    pub(crate) world: Arc<Mutex<World>>,
}

impl Run {
    pub(crate) fn new(world: World) -> Self {
        Self { threads: Default::default(), world: Arc::new(Mutex::new(world)) }
    }

    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock()
    }

    /// Plays faults for as long as the cluster does, and then the recovery.
    pub(crate) fn play(&mut self) {
        while self.world().has_cluster_faults && !self.world().is_over() {
            self.tick();
        }
        self.world().end_faults();
        self.recover();
        self.world().has_recovered = true;
    }

    pub(crate) fn tick(&mut self) {
        self.world().tick();
        let first = self.world().rng.index(2);
        for at in [first, 1 - first] {
            self.start_programs(at);
            self.threads[at].step(&self.world, at);
        }
    }

    fn start_programs(&mut self, at: usize) {
        let service = self.world().step_server(at);
        if let Some(process) = service {
            self.start(at, process, serve);
        }
        let command = self.world().servers[at].next_command.take();
        if let Some(command) = command {
            let process = self.world().servers[at].command();
            self.start(at, process, move |machine| programs::run(&machine, command));
        }
    }

    pub(crate) fn start(
        &mut self,
        at: usize,
        process: Process,
        program: impl FnOnce(Arc<Machine>) + Send + 'static,
    ) {
        let machine = Arc::new(Machine { world: self.world.clone(), at });
        self.threads[at].start(process, Box::new(move || program(machine)));
    }

    fn recover(&mut self) {
        let mut deadline = self.world().now + RECOVERY_LIMIT;
        let mut attends_at = self.world().now + PATIENCE;
        let mut may_force = true;
        while !self.world().is_over() {
            self.tick();
            let mut world = self.world();
            if world.node.acknowledged_at > world.faults_end_at && world.is_mirrored() {
                world.node.idle_until = u64::MAX;
                if world.is_node_quiet() {
                    return world.check_disks();
                }
            } else if world.now >= attends_at {
                attends_at = world.now + PATIENCE / 2;
                if let (Some(at), true) = (world.attend(), may_force) {
                    world.power_off(1 - at);
                    world.begin_force(at);
                    world.count("waited for an operator");
                    may_force = false;
                    deadline = world.now + RECOVERY_LIMIT;
                }
            }
            if world.now >= deadline {
                let servers = world.servers.each_ref().map(|it| (it.facts(), &it.note, &it.problem));
                let what = format!("no recovery from {:?} with {servers:?}", world.record);
                world.violate("liveness", what);
            }
        }
    }
}
