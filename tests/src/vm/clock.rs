//! The rate of the guests' clocks.
//!
//! An emulated guest reads the host's time-stamp counter, and measures its rate at boot. If the host interrupts QEMU meanwhile, the
//! result can be several times too low, which shortens all timeouts of that guest. The kernel's arguments therefore give the rate.

use std::sync::LazyLock;
use std::thread;
use std::time::{Duration, Instant};

/// A reading that took longer was interrupted.
const LONGEST_READING: Duration = Duration::from_micros(10);

/// The counter's rate in kHz.
pub(super) static COUNTER_KHZ: LazyLock<u128> = LazyLock::new(|| {
    let (begun, first) = read_both();
    thread::sleep(Duration::from_millis(200));
    let (ended, last) = read_both();
    (last - first) * 1_000_000 / (ended - begun).as_nanos()
});

/// The time and the counter at one moment.
fn read_both() -> (Instant, u128) {
    loop {
        let (now, ticks) = (Instant::now(), counter());
        if now.elapsed() < LONGEST_READING {
            return (now, ticks);
        }
    }
}

#[cfg(target_arch = "x86_64")]
fn counter() -> u128 {
    #[expect(unsafe_code, reason = "RDTSC reads a register that every x86-64 processor has")]
    u128::from(unsafe { std::arch::x86_64::_rdtsc() })
}

/// On other hosts QEMU counts nanoseconds.
#[cfg(not(target_arch = "x86_64"))]
fn counter() -> u128 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_nanos()
}
