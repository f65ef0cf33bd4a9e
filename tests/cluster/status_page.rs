//! The status page in a real browser.

use std::fs;
use std::net::TcpListener;

use anyhow::{Result, ensure};
use lab::dev::STORAGE_SERVER;
use tests::Lab;
use tests::requests::{MIB, create, publish, retry, volume_id};

use crate::browser::Browser;

const CONTROLLER: &str = "controller-0";
const MARKUP: &str = "<img src=x onerror=alert(1)>";

#[tokio::test(flavor = "multi_thread")]
async fn the_page_follows_the_ledger_shows_markup_as_text_and_fits_a_phone() -> Result<()> {
    Lab::run_on(crate::linux::cluster(), async |lab| {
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
        let moving = volume_id(retry("create", || csi.create(create("moving", 20 * 1024 * MIB))).await?);
        for node in ["node-a", "node-b"] {
            retry("publish", || csi.publish(publish(&moving, node))).await?;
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
        lab.kill(CONTROLLER)?;
        browser.wait_for_text("The data below is old").await?;
        lab.controllers().iter().try_for_each(|name| lab.start(name))?;
        browser.wait_for_text(MARKUP).await
    })
    .await
}
