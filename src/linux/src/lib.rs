//! What the node plugin and the server's commands both need of a Linux machine: tools and kernel calls with a time limit, the
//! proof that a disk is empty, and files that a power cut leaves whole.

pub mod atomic;
pub mod bounded;
pub mod content;
mod error;
pub mod own_thread;
pub mod tool;
pub mod under_way;

pub use error::DeviceError;
