//! Measures an equivalent of attach and detach on etcd: creating a key in a transaction if it does not exist,
//! and deleting it again.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use etcd_client::{Client, Compare, CompareOp, Txn, TxnOp};
use tokio::task::JoinSet;

use super::frame::samples::Samples;

const PREFIX: &str = "rds-csi-bench/";
/// About the size of an attachment's entry in the Raft log.
const VALUE_BYTES: usize = 128;

/// Measures attaches and detaches; each client uses its own key.
pub(super) async fn attaches(
    endpoints: &[String],
    clients: usize,
    seconds: u64,
) -> anyhow::Result<[Samples; 2]> {
    let until = Instant::now() + Duration::from_secs(seconds);
    let (begun, mut tasks) = (Instant::now(), JoinSet::new());
    for index in 0..clients {
        let client = Client::connect(endpoints, None).await.context("cannot connect to etcd")?;
        tasks.spawn(attach_until(client, format!("{PREFIX}{index}"), until));
    }
    let (mut attached, mut detached) = (Vec::new(), Vec::new());
    while let Some(ended) = tasks.join_next().await {
        let (some, others) = ended??;
        attached.extend(some);
        detached.extend(others);
    }
    let elapsed = begun.elapsed();
    Ok([Samples::within(attached, elapsed), Samples::within(detached, elapsed)])
}

/// Measures linearizable reads of one key.
pub(super) async fn reads(endpoints: &[String], clients: usize, seconds: u64) -> anyhow::Result<Samples> {
    const KEY: &str = "rds-csi-bench/read";
    let connect = async || Client::connect(endpoints, None).await.context("cannot connect to etcd");
    connect().await?.put(KEY, vec![0; VALUE_BYTES], None).await?;
    let (begun, mut tasks) = (Instant::now(), JoinSet::new());
    for _ in 0..clients {
        let mut client = connect().await?;
        tasks.spawn(async move {
            let mut durations = Vec::new();
            while begun.elapsed().as_secs() < seconds {
                let sent = Instant::now();
                client.get(KEY, None).await.context("read failed")?;
                durations.push(sent.elapsed());
            }
            Ok(durations)
        });
    }
    let durations: Vec<Vec<Duration>> = tasks.join_all().await.into_iter().collect::<anyhow::Result<_>>()?;
    let samples = Samples::within(durations.concat(), begun.elapsed());
    connect().await?.delete(KEY, None).await?;
    Ok(samples)
}

async fn attach_until(
    mut client: Client,
    key: String,
    until: Instant,
) -> anyhow::Result<(Vec<Duration>, Vec<Duration>)> {
    let (mut attached, mut detached) = (Vec::new(), Vec::new());
    client.delete(key.as_str(), None).await.context("cannot delete the key of an earlier run")?;
    while Instant::now() < until {
        let begun = Instant::now();
        let absent = Compare::version(key.as_str(), CompareOp::Equal, 0);
        let put = TxnOp::put(key.as_str(), vec![0; VALUE_BYTES], None);
        let answer = client.txn(Txn::new().when([absent]).and_then([put])).await.context("attach failed")?;
        ensure!(answer.succeeded(), "another client uses the key {key}");
        attached.push(begun.elapsed());
        let begun = Instant::now();
        client.delete(key.as_str(), None).await.context("detach failed")?;
        detached.push(begun.elapsed());
    }
    Ok((attached, detached))
}
