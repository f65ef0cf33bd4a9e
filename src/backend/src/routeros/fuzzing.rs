//! Access to the parsers for fuzz targets and property tests only.

use super::parse::{self, ParseError};
use crate::Disk;

/// Parses arbitrary output. Returns the number of records and this driver's disks among them.
pub fn parse_output(output: &[u8]) -> Result<(usize, Vec<Disk>), String> {
    let to_text = |error: ParseError| error.to_string();
    let [records] = parse::lists(output).map_err(to_text)?;
    // Only to check that it does not panic.
    let fence = super::FenceName::parse("fence").ok_or("the name is invalid")?;
    let _ = parse::capacity(&records, &fence);
    Ok((records.len(), parse::our_disks(&records, &fence).map_err(to_text)?))
}
