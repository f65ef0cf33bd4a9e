//! The launcher and the environment variables of a process, for tests that run it in a network namespace.

use std::ffi::OsString;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProcessEnvironment {
    /// A command that is put before the program and then replaces itself with it (exec), such as `ip netns
    /// exec NAME`. Empty for none.
    pub launcher: Vec<OsString>,
    /// Variables in addition to those of this process.
    pub environment: Vec<(OsString, OsString)>,
}
