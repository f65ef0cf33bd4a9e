//! Measures an equivalent of attach and detach on etcd: creating a key in a transaction if it does not exist,
//! and deleting it again.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use etcd_client::{Client, Compare, CompareOp, Txn, TxnOp};

use super::frame::{Samples, sample, timed_call};

const PREFIX: &str = "rds-csi-bench/";
const READ_KEY: &str = "rds-csi-bench/read";
/// About the size of an attachment's entry in the Raft log.
const VALUE_BYTES: usize = 128;

async fn connect(endpoints: &[String]) -> anyhow::Result<Client> {
    Client::connect(endpoints, None).await.context("cannot connect to etcd")
}

/// Measures attaches and detaches for a second; each client uses its own key.
pub(super) async fn attaches(endpoints: &[String], clients: usize) -> anyhow::Result<[Samples; 2]> {
    let until = Instant::now() + Duration::from_secs(1);
    sample((0..clients).map(|index| attach_until(endpoints.to_vec(), format!("{PREFIX}{index}"), until)))
        .await
}

async fn attach_until(
    endpoints: Vec<String>,
    key: String,
    until: Instant,
) -> anyhow::Result<Vec<[Duration; 2]>> {
    let mut client = connect(&endpoints).await?;
    client.delete(key.as_str(), None).await.context("cannot delete the key of an earlier run")?;
    let mut rounds = Vec::new();
    while Instant::now() < until {
        let begun = Instant::now();
        let absent = Compare::version(key.as_str(), CompareOp::Equal, 0);
        let put = TxnOp::put(key.as_str(), vec![0; VALUE_BYTES], None);
        let answer = client.txn(Txn::new().when([absent]).and_then([put])).await.context("attach failed")?;
        ensure!(answer.succeeded(), "another client uses the key {key}");
        let attach = begun.elapsed();
        rounds.push([attach, timed_call(client.delete(key.as_str(), None)).await.context("detach failed")?]);
    }
    Ok(rounds)
}

/// Measures linearizable reads of one key for a second.
pub(super) async fn reads(endpoints: &[String], clients: usize) -> anyhow::Result<Samples> {
    connect(endpoints).await?.put(READ_KEY, vec![0; VALUE_BYTES], None).await?;
    let until = Instant::now() + Duration::from_secs(1);
    let [samples] = sample((0..clients).map(|_| read_until(endpoints.to_vec(), until))).await?;
    connect(endpoints).await?.delete(READ_KEY, None).await?;
    Ok(samples)
}

async fn read_until(endpoints: Vec<String>, until: Instant) -> anyhow::Result<Vec<[Duration; 1]>> {
    let mut client = connect(&endpoints).await?;
    let mut rounds = Vec::new();
    while Instant::now() < until {
        rounds.push([timed_call(client.get(READ_KEY, None)).await.context("read failed")?]);
    }
    Ok(rounds)
}
