//! Measures how fast volumes are created when many claims arrive at once, on a simulated appliance with
//! measured latencies: `cargo run -p backend --example creation_rate`

#[path = "../tests/support/mod.rs"]
mod support;

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use backend::{ApplianceConfig, Fencing, Presence, RouterOs, Volumes};
use routeros_simulator::{Latencies, SimulatorConfig};
use tokio::task::JoinSet;

use support::{GIB, Lab, directory, spec};

const CLAIMS: u32 = 40;

/// Does what the leader does for each claim: checks that the slot is free, then creates the disk.
async fn measure_claims(change_pause_ms: u64) -> Result<Duration, Box<dyn Error>> {
    let lab =
        Lab::start(SimulatorConfig { latencies: Latencies::AS_MEASURED, ..SimulatorConfig::default() }).await;
    let limits = ApplianceConfig::new(lab.config().address, "".into(), vec![]);
    let config = ApplianceConfig {
        change_pause_ms,
        read_timeout_ms: limits.read_timeout_ms,
        change_timeout_ms: limits.change_timeout_ms,
        operation_timeout_ms: limits.operation_timeout_ms,
        ..lab.config()
    };
    let leader = Arc::new(RouterOs::new(config)?);
    leader.begin_term(1).await?;
    let begun = Instant::now();
    let mut claims = JoinSet::new();
    for index in 0..CLAIMS {
        let (leader, spec) = (leader.clone(), spec(&format!("pvc-{index}"), GIB));
        claims.spawn(async move {
            assert_eq!(leader.presence(&spec.volume, &directory()).await, Ok(Presence::Absent));
            leader.create(&spec).await
        });
    }
    while let Some(claim) = claims.join_next().await {
        claim??;
    }
    Ok(begun.elapsed())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let appliance_time = Latencies::AS_MEASURED.add * CLAIMS;
    for change_pause_ms in [0, 250] {
        let total = measure_claims(change_pause_ms).await?;
        let ratio = total.as_secs_f64() / appliance_time.as_secs_f64();
        println!(
            "{CLAIMS} claims at once, pause {change_pause_ms} ms: {:.1} s, {ratio:.2} times the appliance's \
             own latency",
            total.as_secs_f64()
        );
    }
    Ok(())
}
