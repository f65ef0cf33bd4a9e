//! Tells a publish on the leader that the appliance has made its export, one commit before the ledger knows.

use std::collections::BTreeMap;

use futures::channel::oneshot;
use parking_lot::Mutex;
use state_machine::Generation;

/// The publishes that wait, by their attachments. Nothing is remembered of an export: a publish that comes too late to hear of it
/// waits for the ledger.
#[derive(Debug, Default)]
pub(crate) struct MadeExports(Mutex<BTreeMap<Generation, Vec<oneshot::Sender<()>>>>);

/// Ends the wait when it is dropped.
struct Waiting<'a> {
    exports: &'a MadeExports,
    attachment: Generation,
    made: oneshot::Receiver<()>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.made.close();
        let mut waiting = self.exports.0.lock();
        let mut others = waiting.remove(&self.attachment).unwrap_or_default();
        others.retain(|other| !other.is_canceled());
        if !others.is_empty() {
            waiting.insert(self.attachment, others);
        }
    }
}

impl MadeExports {
    /// Returns once the attachment's export is durable; never on a follower.
    pub(crate) async fn wait_for(&self, attachment: Generation) {
        let (sender, made) = oneshot::channel();
        self.0.lock().entry(attachment).or_default().push(sender);
        let mut waiting = Waiting { exports: self, attachment, made };
        if (&mut waiting.made).await.is_err() {
            std::future::pending().await
        }
    }

    pub(super) fn announce(&self, attachment: Generation) {
        for publish in self.0.lock().remove(&attachment).into_iter().flatten() {
            // Fails if its caller has just left.
            let _ = publish.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_those_who_wait_for_an_export_hear_of_it_and_leave_nothing_behind() {
        let exports = MadeExports::default();
        exports.announce(Generation(1));
        let mut waits = [1, 1, 1, 2].map(|number| exports.wait_for(Generation(number)).boxed());
        assert!(waits.iter_mut().all(|wait| wait.now_or_never().is_none()));
        let [left, first, second, other] = waits;
        drop(left);
        exports.announce(Generation(1));
        assert_eq!([first, second, other].map(|wait| wait.now_or_never().is_some()), [true, true, false]);
        assert!(exports.0.lock().is_empty());
    }
}
