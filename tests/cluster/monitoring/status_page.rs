//! The status page in a real browser.

use std::fs;
use std::net::TcpListener;

use anyhow::{Context, Result, ensure};
use csi_client::create;
use futures::{StreamExt, TryStreamExt, stream};
use lab::dev::STORAGE_SERVER;
use tests::Lab;
use tests::connected::ConnectedVolume;
use tests::kubernetes::{SimulatedApiServer, objects};
use tests::requests::{MIB, eventually, retry};

use crate::monitoring::browser::Browser;

const CONTROLLER: &str = "controller-0";
const MARKUP: &str = "<img src=x onerror=alert(1)>";
/// More than the page lists. tests/long sets `PAGE_VOLUMES` to 3,000.
const MANY_VOLUMES: usize = 220;
const ALL_HEALTHY: &str = "document.querySelectorAll('body.good .group.good').length === 3";
/// A pair needs real kernels, so the page gets one in place of its next answer.
const SHOW_PAIR: &str = r#"
    clearTimeout(timer);
    requests++;
    latest.appliances[0].pair = {current_copies: 1, servers: [
        {address: "192.0.2.3", role: "primary", copy: "current", link: "waiting", is_serving: true, differing_bytes: 3 * 2 ** 30},
        {address: "192.0.2.4", role: "standby", copy: "stale", link: "", problem: "<b>late</b>"}]};
    render(latest)"#;

#[tokio::test(flavor = "multi_thread")]
async fn the_page_follows_the_ledger_shows_markup_as_text_and_fits_a_phone() -> Result<()> {
    Lab::run_on(crate::pools::linux::cluster(), async |lab| {
        let (file, settings) =
            (lab.config_path(CONTROLLER), fs::read_to_string(lab.config_path(CONTROLLER))?);
        lab.terminate(CONTROLLER).await?;
        fs::write(&file, format!("status_page_address = '0.0.0.0:9811'\n{settings}"))?;
        let refused = lab.start_again(CONTROLLER).await;
        ensure!(format!("{refused:?}").contains("must be a loopback address"), "{refused:?}");
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        fs::write(&file, format!("status_page_address = '{address}'\n{settings}"))?;
        lab.start_again(CONTROLLER).await?;

        let mut browser = Browser::start(&lab.directory().join("browser")).await?;
        browser.open(&format!("http://rebound.test:{}/status.json", address.port())).await?;
        browser.wait_for_text("open this page as localhost").await?;
        browser.open(&format!("http://{address}/")).await?;
        browser.wait_for_text("No problem is known").await?;

        let csi = lab.csi(CONTROLLER)?;
        let moving = retry("create", || csi.create(create("moving", 20 * 1024 * MIB))).await?.volume_id;
        for node in ["node-a", "node-b"] {
            retry("publish", || csi.publish(&moving, node)).await?;
        }
        browser.wait_for_text("node-a to node-b").await?;

        // IDs cannot contain markup, but the server's finding quotes a mistake in its settings.
        let file = lab.config_path(STORAGE_SERVER);
        fs::write(&file, format!("{MARKUP:?} = 1\n{}", fs::read_to_string(&file)?))?;
        browser.wait_for_text(MARKUP).await?;
        ensure!(browser.evaluate("document.images.length").await? == 0);
        browser.expect_fits("status-desktop", 1200).await?;
        browser.expect_fits("status-phone", 360).await?;

        lab.kill("controller-1")?;
        lab.kill("controller-2")?;
        browser.wait_for_text("quorum").await?;
        expect(&mut browser, "!document.querySelector('#pool-health .good, #controller-health .good')")
            .await?;
        lab.kill(CONTROLLER)?;
        browser.wait_for_text("The data below is old").await?;
        lab.controllers().iter().try_for_each(|name| lab.start(name))?;
        browser.wait_for_text(MARKUP).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_shows_three_volumes_and_many_by_name() -> Result<()> {
    let many: usize = std::env::var("PAGE_VOLUMES").map_or(Ok(MANY_VOLUMES), |count| count.parse())?;
    let kubernetes = SimulatedApiServer::start(["node-a", "node-b"].map(objects::node)).await?;
    // On a disk, the server's syncs would take a minute.
    let memory = tempfile::Builder::new().prefix("rds-csi-").tempdir_in("/dev/shm")?;
    let cluster = crate::pools::linux::cluster().controllers(1).directory(memory.path());
    Lab::run_on(cluster.api_server(kubernetes.address()).status_pages(), async |lab| {
        let csi = lab.csi(CONTROLLER)?;
        let claim = async |name: String| {
            let id = retry("create", || csi.create(create(&id_of(&name), 2 * 1024 * MIB))).await?.volume_id;
            kubernetes.put(objects::bound_claim(&id, &name));
            anyhow::Ok(id)
        };
        let root = claim("web-root".to_owned()).await?;
        // The API server refuses such a name; the page must not depend on that.
        claim(MARKUP.to_owned()).await?;
        claim("a-claim-with-the-longest-name-that-anybody-has-typed-so-far-0123456789".to_owned()).await?;
        retry("publish", || csi.publish(&root, "node-a")).await?;
        retry("snapshot", || csi.snapshot("night", &root)).await?;
        kubernetes.put([objects::vmi("<b>web</b>", "node-a", "1Gi", &["web-root"])]);

        let profile = tempfile::tempdir()?;
        let mut browser = Browser::start(profile.path()).await?;
        browser.open(&lab.page_url(CONTROLLER).unwrap_or_default()).await?;
        for text in
            ["Volumes (3)", MARKUP, "<b>web</b>", "Snapshots (1)", "authenticated", "volumes have 6 GiB"]
        {
            browser.wait_for_text(text).await?;
        }
        ensure!(browser.evaluate("document.querySelectorAll('img, b').length").await? == 0);
        browser.expect_fits("3-volumes-desktop", 1200).await?;
        browser.expect_fits("3-volumes-phone", 360).await?;

        let more = stream::iter(3..many).map(|number| claim(format!("disk-{number:04}")));
        more.buffer_unordered(16).try_collect::<Vec<_>>().await?;
        for text in [&format!("Volumes ({many})"), "Show 190 more"] {
            browser.wait_for_text(text).await?;
        }
        browser.expect_fits(&format!("{many}-volumes-desktop"), 1200).await?;
        browser.expect_fits(&format!("{many}-volumes-phone"), 360).await?;
        browser.evaluate("document.querySelector('button').click()").await?;
        browser.wait_for_text(&format!("{} more are not listed", many - 200)).await?;
        browser.evaluate("search.value = ' VMS/disk-0219'; search.dispatchEvent(new Event('input'))").await?;
        browser.wait_for_text("Volumes (1)").await?;
        browser.wait_for_text("vms/disk-0219").await?;

        browser.evaluate(SHOW_PAIR).await?;
        for text in [
            "Mirrored pair",
            "Current copies: 1 of 2",
            "primary, serves",
            "3 GiB",
            "no answer",
            "<b>late</b>",
        ] {
            browser.wait_for_text(text).await?;
        }
        expect(
            &mut browser,
            "document.querySelectorAll('.side:first-child .good, .side:last-child .bad').length === 2",
        )
        .await?;
        browser.expect_fits("pair-desktop", 1200).await?;
        browser.expect_fits("pair-phone", 360).await?;

        // As `ctl` prints them.
        let sizes =
            browser.evaluate("[0, 4096, 2 ** 40 - 1, 2 ** 40, 5.59 * 2 ** 40].map(size).join()").await?;
        ensure!(sizes == "0 B,4 KiB,1023.9 GiB,1 TiB,5.5 TiB", "{sizes}");
        for (change, text) in [
            ("latest.problems = ['run `<b>check</b>` there']", "run <b>check</b> there"),
            ("latest.appliances[0].space.available_preallocated_bytes = 2 ** 30", "preallocated ones 1 GiB"),
            ("latest.appliances[0].space.writable_bytes = 2 ** 30", "is overcommitted"),
            ("latest.appliances[0].closed = true", "gets no new volumes"),
            ("latest.volumes[0].problem = 'its disk is gone'", "its disk is gone"),
        ] {
            browser.evaluate(&format!("{change}; render(latest)")).await?;
            browser.wait_for_text(text).await?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_shows_health_and_io_and_a_dead_server_as_one_problem() -> Result<()> {
    Lab::run_on(crate::pools::linux::cluster().controllers(1).status_pages(), async |lab| {
        let csi = lab.csi(CONTROLLER)?;
        let busy = ConnectedVolume::create(lab, &csi, "busy", "node-a").await?.id;
        ConnectedVolume::create(lab, &csi, "idle", "node-b").await?;
        let mut browser = Browser::start(&lab.directory().join("browser")).await?;
        browser.open(&lab.page_url(CONTROLLER).context("no page")?).await?;
        let mut count = 0_u64;
        eventually("the busy volume has a chart", async || {
            count += 100;
            lab.set_stat("node-a", &busy, &format!("{count} 0 {} 1 {count} 0 {} 1", count * 32, count * 8))?;
            let text = browser.evaluate("document.querySelector('#traffic').innerText").await?;
            ensure!(
                text.as_str().is_some_and(|text| text.contains(&busy) && text.contains("IOPS")),
                "{text}"
            );
            Ok(())
        })
        .await?;
        expect(&mut browser, "document.querySelectorAll('#traffic svg').length === 1").await?;
        expect(&mut browser, ALL_HEALTHY).await?;
        browser.expect_fits("healthy-desktop", 1200).await?;
        browser.expect_fits("healthy-phone", 360).await?;

        lab.kill(STORAGE_SERVER)?;
        browser.wait_for_text("(pool default is unavailable to").await?;
        browser.wait_for_text("see problem 1").await?;
        expect(&mut browser, "document.querySelector('#pool-health.bad') && latest.problems.length === 1")
            .await?;
        browser.expect_fits("dead-server-desktop", 1200).await?;
        browser.expect_fits("dead-server-phone", 360).await?;
        lab.start_again(STORAGE_SERVER).await?;
        expect(&mut browser, ALL_HEALTHY).await?;

        // A search must not hide a node from the overview.
        browser.evaluate("search.value = 'node-b'; search.dispatchEvent(new Event('input'))").await?;
        lab.kill("node-a")?;
        for text in ["Nodes (1)", "1 of 2 healthy", "The figures of 1 node are missing", "No current figure"]
        {
            browser.wait_for_text(text).await?;
        }
        lab.start_again("node-a").await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_shows_as_unknown_what_only_the_leader_knows() -> Result<()> {
    Lab::run_on(crate::pools::linux::cluster().status_pages(), async |lab| {
        let mut browser = Browser::start(&lab.directory().join("browser")).await?;
        let follower = if lab.leader_name().await? == CONTROLLER { "controller-1" } else { CONTROLLER };
        browser.open(&lab.page_url(follower).context("no page")?).await?;
        for text in ["1 of 3 unknown", "2 of 2 unknown", "Only the leader's page shows I/O"] {
            browser.wait_for_text(text).await?;
        }
        expect(&mut browser, "document.body.className === 'unknown'").await
    })
    .await
}

/// Waits until the JavaScript expression is true.
async fn expect(browser: &mut Browser, condition: &str) -> Result<()> {
    eventually(condition, async || {
        let found = browser.evaluate(&format!("Boolean({condition}) || document.body.innerText")).await?;
        ensure!(found.is_boolean(), "{found}");
        Ok(())
    })
    .await
}

/// A volume's name, of the characters that CSI allows.
fn id_of(claim: &str) -> String {
    claim.replace(|character: char| !character.is_ascii_alphanumeric(), "-")
}
