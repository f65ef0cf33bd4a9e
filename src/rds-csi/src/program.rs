//! Starts logging and the runtime, then runs the command.

use commands::output::print;
#[cfg(feature = "development")]
use commands::termination;
use commands::{Failure, logging};
#[cfg(feature = "development")]
use lab::{bench, dev, simulator};

use crate::arguments::{Arguments, Program};
use crate::{manual, validate};

/// `deploy/version` looks for this in the program's file: it cannot run a program of another architecture.
const VERSION_MARK: &str = concat!("<rds-csi version ", env!("BUILD_VERSION"), ">");

impl Arguments {
    /// Not `async`: an `async` function is compiled again in each crate that awaits it, and this one contains
    /// most of the driver.
    pub fn run(self) -> Result<(), Failure> {
        std::hint::black_box(VERSION_MARK);
        proto::version::set_own(crate::VERSION);
        let is_interactive = match &self.program {
            #[cfg(feature = "development")]
            Program::Dev(_) | Program::Bench(_) => true,
            #[cfg(feature = "development")]
            Program::Simulator(_) => false,
            #[cfg(not(feature = "development"))]
            Program::NotIncluded(_) => true,
            Program::Ctl(_)
            | Program::HandOver(_)
            | Program::GuardUninstall(_)
            | Program::StorageServer(_)
            | Program::Certificates(_)
            | Program::Schedule(_)
            | Program::Validate(_)
            | Program::Completions { .. }
            | Program::Man => true,
            Program::Controller(_) | Program::Node(_) => false,
        };
        logging::start(&self.logging, if is_interactive { "warn" } else { "info" })
            .map_err(|mistake| Failure::Usage(vec![mistake]))?;
        // Fails only if a provider is installed already.
        #[expect(deprecated, reason = "see `tls::provider`")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()
            .map_err(|error| anyhow::Error::new(error).context("cannot start the runtime"))?;
        let is_server = matches!(self.program, Program::StorageServer(_));
        let result = runtime.block_on(self.dispatch());
        if is_server {
            // A thread may be waiting for standard input, or for a disk that hangs. The pool tolerates an end at any time.
            runtime.shutdown_background();
        }
        result
    }

    async fn dispatch(self) -> Result<(), Failure> {
        match self.program {
            Program::Controller(arguments) => controller::command::run(&arguments).await,
            Program::Node(arguments) => node::command::run(&arguments).await,
            #[cfg(feature = "development")]
            Program::Simulator(arguments) => simulator::run(&arguments).await,
            #[cfg(feature = "development")]
            Program::Dev(dev) => dev::run(dev, self.logging.log.as_deref(), termination::on_signal()?).await,
            Program::StorageServer(arguments) => server_admin::run(arguments).await,
            Program::Ctl(ctl) => ctl::run(ctl).await,
            Program::HandOver(replica) => controller::command::hand_over(&replica).await,
            Program::GuardUninstall(arguments) => controller::uninstall::guard(&arguments).await,
            Program::Certificates(arguments) => certificates::command::run(&arguments).await,
            Program::Schedule(arguments) => schedules::command::run(&arguments).await,
            Program::Validate(arguments) => validate::run(&arguments),
            Program::Completions { shell } => Ok(print(&manual::completions(shell))?),
            Program::Man => Ok(print(&manual::man_page().map_err(anyhow::Error::new)?)?),
            #[cfg(feature = "development")]
            Program::Bench(bench) => bench::run(bench, termination::on_signal()?).await,
            #[cfg(not(feature = "development"))]
            Program::NotIncluded(_) => Err(Failure::Usage(vec![
                "this program was built without the commands `dev`, `bench` and `simulator`, as in the container image; run \
                 them from the source tree, for example with `cargo run -- dev`"
                    .to_owned(),
            ])),
        }
    }
}
