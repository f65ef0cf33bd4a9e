//! The protocol between a test and the agent in a guest.
//!
//! Each connection carries one request, a line of JSON. The agent answers with a line of JSON and closes the
//! connection, except after [`Request::Connect`]: then the connection is forwarded to the socket.

use serde::{Deserialize, Serialize};

/// TCP port of the agent.
pub const AGENT_PORT: u16 = 5000;

/// Directory with the output of background programs: `NAME.log`.
pub const LOG_DIRECTORY: &str = "/log";

/// Process name of `vm-agent hog`, which the kernel is expected to kill.
pub const HOG: &str = "memory-hog";

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Runs a program, and waits for its end.
    Run {
        /// Program and arguments.
        argv: Vec<String>,
        stdin: String,
    },
    /// Starts a program in the background. Its output is appended to its log.
    Spawn {
        /// Identifies the program in later requests.
        name: String,
        /// Program and arguments.
        argv: Vec<String>,
    },
    /// Sends a signal to a background program.
    Kill { name: String, signal: i32 },
    /// Requests how a background program ended.
    Ended { name: String },
    /// Forwards this connection to a Unix socket.
    Connect { socket: String },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The result of [`Request::Run`].
    Ran {
        /// The exit status; none if a signal ended the program.
        status: Option<i32>,
        stdout: String,
        stderr: String,
    },
    Done,
    /// How the background program ended; none if it is running.
    Ended(Option<String>),
    /// The request failed for this reason.
    Failed(String),
}
