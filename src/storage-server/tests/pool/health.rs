//! A disk that hangs or fails shows, on a real XFS.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::helpers::*;
use super::order::{finish, start};
use super::*;

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_pool_is_healthy_only_while_writes_complete() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let (pool, now) = (Arc::new(machine.open()), Instant::now());
    let problem =
        |after_s| pool.check_health(now + Duration::from_secs(after_s)).err().map(|error| error.to_string());
    pool.probe_disk(now);
    assert_eq!(problem(60), None);

    shell(machine.root.path(), "xfs_freeze -f pool");
    let write = start(&pool, move |pool| pool.probe_disk(now));
    while problem(5).is_none() {
        thread::yield_now();
    }
    let (early, late) = (problem(4), problem(5));
    shell(machine.root.path(), "xfs_freeze -u pool");
    finish(&write);
    assert!(
        early.is_none() && late.unwrap().contains("has not completed within 5s") && problem(60).is_none()
    );

    shell(machine.root.path(), "xfs_io -xc shutdown pool");
    pool.probe_disk(now);
    assert!(problem(0).unwrap().contains("Input/output error"));
}
