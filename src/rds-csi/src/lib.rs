//! The command line of the program `rds-csi`. It only dispatches: each role's package has its command, and `lab`
//! those for development, which only the feature `development` includes.

mod arguments;
mod manual;
mod program;
mod validate;

pub use arguments::{Arguments, Program};

/// The version of this build, from `build.rs`.
pub const VERSION: &str = env!("BUILD_VERSION");
