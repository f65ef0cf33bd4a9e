//! Permits for work that callers without a credential cause, so that one address cannot take them all.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Callers of one address that have a permit or wait for one. Each keeps its request in memory.
const MAX_CALLERS_OF_ONE_ADDRESS: usize = 128;
/// The same for all addresses. The first caller of an address is exempt, so that others cannot lock it out.
const MAX_CALLERS: usize = 2_048;

#[derive(Debug)]
pub(crate) struct Permits {
    all: Semaphore,
    of_one_address: usize,
    /// An entry lives as long as its callers. All unknown addresses share one.
    by_address: Mutex<HashMap<Option<IpAddr>, Weak<Semaphore>>>,
    callers: AtomicUsize,
}

pub(crate) struct Permit<'a> {
    _of_all: SemaphorePermit<'a>,
    _of_address: OwnedSemaphorePermit,
    _caller: Caller<'a>,
}

/// Counts a caller while it exists.
struct Caller<'a>(&'a AtomicUsize);

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Permits {
    pub(crate) fn new(all: usize, of_one_address: usize) -> Self {
        let (by_address, callers) = Default::default();
        Self { all: Semaphore::new(all), of_one_address, by_address, callers }
    }

    /// Waits for a permit. `None`: too many callers are waiting.
    pub(crate) async fn acquire(&self, address: Option<IpAddr>) -> Option<Permit<'_>> {
        let of_address = self.of_address(address);
        let (others, _caller) = (self.callers.fetch_add(1, Ordering::Relaxed), Caller(&self.callers));
        let own = Arc::strong_count(&of_address);
        if own > MAX_CALLERS_OF_ONE_ADDRESS || (own > 1 && others >= MAX_CALLERS) {
            return None;
        }
        // The semaphores are never closed.
        let _of_address = of_address.acquire_owned().await.ok()?;
        Some(Permit { _of_all: self.all.acquire().await.ok()?, _of_address, _caller })
    }

    fn of_address(&self, address: Option<IpAddr>) -> Arc<Semaphore> {
        let mut by_address = self.by_address.lock();
        if let Some(permits) = by_address.get(&address).and_then(Weak::upgrade) {
            return permits;
        }
        by_address.retain(|_, permits| permits.strong_count() > 0);
        let permits = Arc::new(Semaphore::new(self.of_one_address));
        by_address.insert(address, Arc::downgrade(&permits));
        permits
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn address(last: usize) -> Option<IpAddr> {
        Some(IpAddr::from([192, 0, 2, u8::try_from(last).unwrap()]))
    }

    #[test]
    fn waiting_callers_are_limited_and_another_address_still_gets_a_permit() {
        let permits = Permits::new(100, 1);
        let (mut held, mut waiting) = (Vec::new(), Vec::new());
        for number in 0..MAX_CALLERS / MAX_CALLERS_OF_ONE_ADDRESS {
            held.push(permits.acquire(address(number)).now_or_never().unwrap().unwrap());
            for _ in 1..MAX_CALLERS_OF_ONE_ADDRESS {
                let mut caller = Box::pin(permits.acquire(address(number)));
                assert!(caller.as_mut().now_or_never().is_none(), "it has to wait");
                waiting.push(caller);
            }
            assert!(matches!(permits.acquire(address(number)).now_or_never(), Some(None)));
        }
        let _first = permits.acquire(address(200)).now_or_never().unwrap().unwrap();
        assert!(matches!(permits.acquire(address(200)).now_or_never(), Some(None)));
        drop(waiting);
        assert!(permits.acquire(address(200)).now_or_never().is_none(), "it may wait again");
    }
}
