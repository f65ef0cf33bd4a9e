//! Lets concurrent linearizable reads share one confirmation of leadership.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

#[derive(Default)]
pub(crate) struct ReadRounds {
    begun: AtomicU64,
    /// The number of the last round that succeeded, and its read index. Locked during a round.
    last: Mutex<(u64, u64)>,
}

impl ReadRounds {
    /// The read index of a round that began after this call: an earlier round could miss a write that has already been
    /// acknowledged. Runs `round` unless another caller has run one meanwhile.
    pub(crate) async fn index<E>(&self, round: impl Future<Output = Result<u64, E>>) -> Result<u64, E> {
        let too_early = self.begun.load(Ordering::SeqCst);
        let mut last = self.last.lock().await;
        if last.0 <= too_early {
            let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
            *last = (number, round.await?);
        }
        Ok(last.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_read_shares_only_a_successful_round_that_began_after_it() {
        let rounds = ReadRounds::default();
        let read = |result: Result<u64, ()>| {
            rounds.index(async move {
                tokio::task::yield_now().await;
                result
            })
        };
        let results = tokio::join!(read(Ok(1)), read(Err(())), read(Ok(3)), read(Ok(4)));
        assert_eq!(results, (Ok(1), Err(()), Ok(3), Ok(3)));
        assert_eq!(read(Ok(5)).await, Ok(5));
    }
}
