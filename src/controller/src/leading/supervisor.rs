//! A task that has panicked would leave its work undone while the controller looks well. So a panic ends the process, and the next
//! one goes on from the ledger.

use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use futures::channel::mpsc;
use thiserror::Error;

#[derive(Debug, PartialEq, Eq, Error)]
#[error("the controller's task `{task}` has panicked: {message}")]
pub struct Panicked {
    pub(super) task: &'static str,
    pub(super) message: String,
}

#[derive(Clone)]
pub(crate) struct Supervisor(mpsc::UnboundedSender<Panicked>);

impl Supervisor {
    pub(super) fn new() -> (Self, mpsc::UnboundedReceiver<Panicked>) {
        let (sender, panics) = mpsc::unbounded();
        (Self(sender), panics)
    }

    /// The task runs to its end, also if this replica stops leading.
    pub(crate) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let panics = self.0.clone();
        tasks::spawn(AssertUnwindSafe(task).catch_unwind().map(move |ended| {
            if let Err(panic) = ended {
                let message =
                    panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
                // Fails only while the controller stops.
                let _ = panics
                    .unbounded_send(Panicked { task: name, message: message.unwrap_or_default().to_owned() });
            }
        }));
    }
}
