//! The choice of a pool in a burst, and beside backups and preallocations. The servers' NVMe targets are simulated.

use std::fs::File;

use anyhow::{Result, ensure};
use csi_client::{CreateOptions, Csi, create, of_snapshot, of_volume, read_only, rwx_block};
use futures::{StreamExt, TryStreamExt, stream};
use lab::dev::Server;
use proto::csi::v1::CreateVolumeRequest;
use tests::Lab;
use tests::ctl::ctl_ok;
use tests::requests::{MIB, created, eventually, expect_refused, retry};
use tonic::Code;

use crate::pools::linux::cluster;
use crate::pools::several::{free_bytes, pool_of, roll_out, wait_for_pools};

const POOLS: [&str; 3] = ["a", "b", "c"];
/// As the chart's provisioner has.
const WORKERS: usize = 100;

fn claim(name: &str, mebibytes: i64, pools: &str) -> CreateVolumeRequest {
    create(name, mebibytes * MIB).with_parameters(&[("pools", pools)])
}

async fn with_pools(mebibytes: u64, test: impl AsyncFnOnce(&mut Lab, Csi) -> Result<()>) -> Result<()> {
    let servers = POOLS.map(|name| Server { capacity_bytes: Some(mebibytes << 20), ..Server::named(name) });
    let builder =
        servers.into_iter().fold(cluster().controllers(1).nodes(0), |builder, one| builder.server(one));
    Lab::run_on(builder, async |lab| {
        let csi = lab.csi("controller-0")?;
        wait_for_pools(&csi, &POOLS).await?;
        test(lab, csi).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn three_hundred_claims_at_once_are_spread_and_none_is_refused() -> Result<()> {
    with_pools(120, async |_, csi| {
        let provision = async |number| created(&csi, claim(&format!("claim-{number}"), 1, "a,b,c")).await;
        let volumes: Vec<_> = stream::iter(0..300).map(provision).buffered(WORKERS).try_collect().await?;
        // Later claims would even out a first burst that went to one pool.
        for first in [WORKERS, 300] {
            let counts = POOLS.map(|pool| volumes[..first].iter().filter(|one| pool_of(one) == pool).count());
            println!("{first} claims: {counts:?}");
            ensure!(counts.iter().all(|count| count * 3 * 10 <= first * 11), "{counts:?}");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_claim_gets_another_pool_or_the_reason_of_each() -> Result<()> {
    with_pools(100, async |lab, csi| {
        let golden = created(&csi, claim("golden", 60, "b")).await?.volume_id;
        let refused = csi.create(claim("huge", 101, "a,b")).await;
        let reasons = ["appliances.a", "b (room for 40", "c, default (not in the class)"];
        expect_refused(refused, Code::ResourceExhausted, &reasons)?;
        let clone = claim("clone", 60, "a,b").with_source(of_volume(&golden));
        expect_refused(csi.create(clone).await, Code::ResourceExhausted, &["a (a copy stays in the pool"])?;

        // No figure shows that the roomier pool refuses this directory.
        std::os::unix::fs::symlink(lab.directory(), lab.named_server_config("a").directory.join("link"))?;
        let placed =
            created(&csi, claim("second", 1, "a,b").with_parameters(&[("volumePath", "/link")])).await?;
        ensure!(pool_of(&placed) == "b");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_restore_follows_its_source_into_a_full_and_closed_pool() -> Result<()> {
    with_pools(100, async |lab, csi| {
        let source =
            created(&csi, claim("source", 100, "a").with_parameters(&[("nvmeAddress", "127.0.0.9")])).await?;
        let close = |all: &mut toml::Table| {
            all["a"].as_table_mut().into_iter().for_each(|a| a.extend(toml::toml!(closed = true)))
        };
        roll_out(lab, &["controller-0".to_owned()], close).await?;
        let snapshot = retry("snapshot", || csi.snapshot("night", &source.volume_id)).await?.snapshot_id;
        let restore = |name, pools| {
            claim(name, 100, pools)
                .with_parameters(&[("nvmePort", "4499")])
                .with_source(of_snapshot(&snapshot))
                .with_capability(read_only(rwx_block()))
        };
        for (name, pools) in [("moved", "b"), ("unknown", "removed")] {
            let copy = created(&csi, restore(name, pools)).await?;
            for key in ["pool", "nvmeAddress", "nvmePort"] {
                ensure!(copy.volume_context[key] == source.volume_context[key], "{copy:?}");
            }
        }
        let first = created(&csi, restore("moved", "b")).await?;
        retry("delete", || csi.delete(&source.volume_id)).await?;
        ensure!(created(&csi, restore("moved", "b")).await? == first);
        ensure!(pool_of(&created(&csi, restore("later", "b")).await?) == "a");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preallocation_counts_once_and_holds_up_no_snapshot() -> Result<()> {
    with_pools(100, async |lab, csi| {
        let thick =
            |name, mebibytes| claim(name, mebibytes, "a").with_parameters(&[("preallocated", "true")]);
        let id = created(&csi, thick("old", 1)).await?.volume_id;
        // The server writes no piece without this lock.
        let pieces = File::open(lab.named_server_config("a").directory.join(".rds-csi/volumes"))?;
        pieces.lock()?;
        eventually("both are being written", async || {
            expect_refused(csi.create(thick("new", 40)).await, Code::Unavailable, &["preallocating"])?;
            expect_refused(csi.expand(&id, 10 * MIB).await, Code::Unavailable, &["preallocating"])
        })
        .await?;
        eventually("half of the pool is free", async || {
            // This command makes the controller measure the pools again.
            ctl_ok(lab, &["appliances"]).await?;
            let free = free_bytes(&csi, "a").await?;
            ensure!(free == 50 * MIB, "{free}");
            Ok(())
        })
        .await?;
        ensure!(retry("snapshot", || csi.snapshot("night", &id)).await?.size_bytes == MIB);
        Ok(())
    })
    .await
}
