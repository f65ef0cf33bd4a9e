//! The peer protocol: its server, its clients, its encoding and its certificates.

pub(crate) mod client;
pub(crate) mod codec;
pub(crate) mod identity;
pub(crate) mod network;
pub(crate) mod service;
pub(crate) mod storing;
pub(crate) mod tcp;
pub(crate) mod tls;
pub(crate) mod wire;
