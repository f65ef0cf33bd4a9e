//! The command line of the program `rds-csi`. The package `commands` has the driver's commands, and `lab` those
//! for development, which only the feature `development` includes.

mod arguments;
mod manual;
mod program;

pub use arguments::{Arguments, Program};

/// The version of this build, from `build.rs`.
pub const VERSION: &str = env!("BUILD_VERSION");
