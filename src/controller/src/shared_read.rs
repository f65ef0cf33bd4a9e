//! A read of the appliance that callers share, and that runs to its end even if they stop waiting.
//!
//! A server before 0.4.0 goes on with a request that its client has dropped, and its changes wait for some reads. Without this, a watch that
//! asks faster than the server answers would keep cuts from ever getting their turn.

use std::sync::{Arc, Mutex, PoisonError};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};

/// `None` if the read has panicked.
type Running<T> = Shared<BoxFuture<'static, Option<T>>>;

#[derive(Clone)]
pub(crate) struct SharedRead<T>(Arc<Mutex<Option<Running<T>>>>);

impl<T> Default for SharedRead<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Clone + Send + Sync + 'static> SharedRead<T> {
    /// The result of the read that is running, or else of this one.
    pub(crate) fn join(&self, read: BoxFuture<'static, T>) -> Running<T> {
        let mut running = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // A result that is there already is old.
        let unfinished = running.take().filter(|earlier| earlier.clone().now_or_never().is_none());
        running
            .insert(unfinished.unwrap_or_else(|| tokio::spawn(read).map(Result::ok).boxed().shared()))
            .clone()
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::oneshot;
    use futures::future::ready;

    use super::*;

    #[tokio::test]
    async fn no_second_read_begins_before_the_first_has_ended() {
        let (shared, (answer, answered)) = (SharedRead::default(), oneshot::channel());
        drop(shared.join(answered.map(Result::unwrap).boxed()));
        let second = shared.join(ready(2).boxed());
        answer.send(1).unwrap();
        assert_eq!(second.await, Some(1));
        assert_eq!(shared.join(ready(3).boxed()).await, Some(3));
    }
}
