//! The controller's TCP servers for gRPC, and for metrics and health.

pub(crate) mod grpc;
pub(crate) mod http;
