//! What all commands of the program share: settings files, logging, signals, output and the exit status. Each role has its
//! command in its own package.

pub mod choice;
mod failure;
pub mod logging;
pub mod open_files;
pub mod output;
pub mod settings;
pub mod table;
pub mod termination;

pub use failure::Failure;
