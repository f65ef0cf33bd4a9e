//! An interpreter for the part of the RouterOS script language that a storage driver uses.
//!
//! As on the appliance, a script is parsed completely before it runs, so a syntax error has no effect. A
//! runtime error stops the script; earlier changes are kept.
//!
//! - `ast`: the syntax tree
//! - `scan`: characters, words, quoted strings
//! - `parse`: text to commands
//! - `evaluate`: runs commands on the simulated appliance
//! - `value`: values and `:serialize`

pub(crate) mod ast;
mod evaluate;
mod parse;
mod scan;
pub(crate) mod value;

pub(crate) use evaluate::{Script, ScriptFault};

#[cfg(test)]
mod tests;
