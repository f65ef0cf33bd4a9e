//! A simulated Kubernetes: an API server over HTTP, and its objects.
//!
//! [`SimulatedApiServer`] supports lists, watches with bookmarks, events and token reviews, and can be made
//! to fail. [`objects`] creates nodes, claims, pods and virtual machines in the API's format.

pub use testkit::{Kubelets, SimulatedApiServer, objects};

use std::fs::OpenOptions;
use std::io::Write;

use anyhow::{Context, Result};

use crate::Lab;

/// Restarts all controllers with a `[kubernetes]` section for the simulated API server. `more` is appended to
/// that section.
pub async fn watch_simulated(lab: &mut Lab, server: &SimulatedApiServer, more: &str) -> Result<()> {
    let names = lab.controllers();
    for name in &names {
        lab.terminate(name).await?;
        let settings = OpenOptions::new().append(true).open(lab.config_path(name));
        let mut settings = settings.with_context(|| format!("cannot open the settings of {name}"))?;
        let url = server.url();
        writeln!(settings, "\n[kubernetes]\nenabled = true\nsimulated_api_server = {url:?}\n{more}")?;
    }
    for name in &names {
        lab.start(name)?;
    }
    for name in &names {
        lab.wait_until_ready(name).await?;
    }
    Ok(())
}
