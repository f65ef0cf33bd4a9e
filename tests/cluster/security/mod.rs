//! Certificates, roles, and hostile input.

pub(crate) mod certificates;
pub(crate) mod input;
pub(crate) mod memory;
pub(crate) mod roles;
pub(crate) mod rotation;
