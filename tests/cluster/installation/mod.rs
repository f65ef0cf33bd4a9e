//! The image, the Debian package, and the set-up of a server.

pub(crate) mod image;
pub(crate) mod installed_package;
pub(crate) mod package;
pub(crate) mod setup;
