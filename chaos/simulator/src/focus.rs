//! Narrows a search to some features and faults. Such a run does nothing that an ordinary seed could not do.

use std::fmt;

use anyhow::{Result, ensure};
use clap::Args;

use crate::appliance::ApplianceKind;
use crate::nemesis::faults::Kind;
use crate::recorder::features::Feature;

/// An empty list leaves the choice to the seed.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Focus {
    /// Give each seed only this feature; can be repeated
    #[arg(long = "feature", value_name = "NAME", requires = "appliance", value_parser = Feature::parse)]
    pub(crate) features: Vec<Feature>,
    /// Inject only this fault; can be repeated, also with the same name, which makes that fault more frequent
    #[arg(long = "fault", value_name = "NAME", requires = "appliance", value_parser = Kind::parse)]
    pub(crate) faults: Vec<Kind>,
}

impl Focus {
    pub(crate) fn is_empty(&self) -> bool {
        self.features.is_empty() && self.faults.is_empty()
    }

    pub(crate) fn check(&self, appliance: ApplianceKind) -> Result<()> {
        for feature in &self.features {
            let name = feature.argument();
            ensure!(feature.is_possible_with(appliance), "--feature {name} is not possible with {appliance}");
        }
        for fault in &self.faults {
            let name = fault.name();
            ensure!(appliance.has_linux() || !fault.needs_linux(), "--fault {name} needs a Linux server");
        }
        Ok(())
    }
}

/// The arguments, each after a space.
impl fmt::Display for Focus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.features.iter().try_for_each(|feature| write!(f, " --feature {}", feature.argument()))?;
        self.faults.iter().try_for_each(|fault| write!(f, " --fault {}", fault.name()))
    }
}
