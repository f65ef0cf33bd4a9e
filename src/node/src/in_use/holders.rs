//! Lists the holders of many devices in one pass, for the regular reports to the controllers.
//!
//! It claims no device, so it disturbs no user, and it does not wait for short-lived holders. It misses what
//! only a claim shows, such as a mount in a namespace without processes, so a device is claimed before it is
//! disconnected.

use std::collections::BTreeMap;
use std::time::Duration;

use linux::own_thread;

use super::{CHECK_LIMIT_MS, Check, InUse, IncompleteCheck, block, shorten};
use crate::fabric::sysfs::Number;

impl InUse {
    /// Returns the holders of each device, for messages. Devices that are not in use are omitted.
    pub(crate) async fn holders_by_device(
        &self,
        numbers: Vec<Number>,
    ) -> Result<BTreeMap<Number, Vec<String>>, IncompleteCheck> {
        if numbers.is_empty() {
            return Ok(BTreeMap::new());
        }
        let hangs = || IncompleteCheck("an earlier in-use check of all devices still hangs".to_owned());
        let mark = self.listings_running.begin(()).ok_or_else(hangs)?;
        let check = self.check.clone();
        let work = move || {
            let found = check.holders_by_device(&numbers);
            drop(mark);
            found
        };
        let failed =
            |error: own_thread::Unfinished| IncompleteCheck(format!("in-use check of all devices: {error}"));
        let result = own_thread::start("in-use-list", work, drop).map_err(failed)?;
        own_thread::wait(result, Duration::from_millis(CHECK_LIMIT_MS)).await.map_err(failed)?
    }
}

impl Check {
    pub(super) fn holders_by_device(
        &self,
        devices: &[Number],
    ) -> Result<BTreeMap<Number, Vec<String>>, IncompleteCheck> {
        let mut found: BTreeMap<Number, Vec<String>> = BTreeMap::new();
        // Maps the numbers of devices and partitions to the device.
        let mut device_of = BTreeMap::new();
        for device in devices {
            let with_partitions = block::with_partitions(&self.roots, *device)?;
            device_of.extend(with_partitions.numbers.iter().map(|number| (*number, *device)));
            if !with_partitions.holders.is_empty() {
                found.insert(*device, with_partitions.holders);
            }
        }
        let numbers: Vec<Number> = device_of.keys().copied().collect();
        for (number, who) in self.holders_of(&numbers, None)? {
            let Some(device) = device_of.get(&number) else { continue };
            let holders = found.entry(*device).or_default();
            if holders.last() != Some(&who) {
                holders.push(who);
            }
        }
        Ok(found.into_iter().map(|(device, holders)| (device, shorten(holders))).collect())
    }
}
