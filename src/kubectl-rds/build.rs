//! Gives the plugin its version, and writes the list of the chart's files that `check` includes.

#[path = "../rds-csi/build.rs"]
mod version;

use std::error::Error;
use std::path::Path;
use std::{env, fs};

const CHART: &str = "../../deploy/chart";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={CHART}");
    fs::write(Path::new(&env::var("OUT_DIR")?).join("chart.rs"), format!("&[{}]", files(Path::new(CHART))?))?;
    version::main()
}

fn files(path: &Path) -> Result<String, Box<dyn Error>> {
    if path.is_dir() {
        return version::entries(path)?.iter().map(|entry| files(entry)).collect();
    }
    let name = path.strip_prefix(CHART)?;
    Ok(format!("({name:?}, include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), '/', {path:?}))),\n"))
}
