//! Signs of failures in consoles and logs that fail the test even if all cases pass: kernel errors, panics,
//! and machines or programs that stopped unexpectedly. They are stored when they are found, because a
//! machine's logs are lost with its power.

use super::protocol::HOG;

/// Messages of a broken kernel or program.
const SIGNS: &[&str] = &[
    "Kernel panic",
    "BUG:",
    "UBSAN:",
    "Oops",
    "WARNING: CPU",
    // The same warning in Linux 7.3.
    ", CPU#",
    "general protection fault",
    "Out of memory",
    "blocked for more than",
    "soft lockup",
    "self-detected stall",
    "detected stalls on",
    "panicked at",
    "init: cannot load",
    "init: the agent ended",
];

/// All alarms so far, without duplicates.
#[derive(Debug, Default)]
pub(super) struct Alarms {
    found: Vec<String>,
}

impl Alarms {
    /// Searches the output of `source` for alarms.
    pub(super) fn scan(&mut self, source: &str, text: &str) {
        // "DEBUG:" is not the kernel's "BUG:".
        let is_alarm =
            |line: &&str| line.split("DEBUG:").any(|part| SIGNS.iter().any(|sign| part.contains(sign)));
        let is_expected = |line: &str| line.contains("Killed process") && line.contains(HOG);
        for line in text.lines().filter(is_alarm).filter(|line| !is_expected(line)) {
            self.raise(format!("{source}: {}", line.trim()));
        }
    }

    /// Adds an alarm.
    pub(super) fn raise(&mut self, alarm: String) {
        if !self.found.contains(&alarm) {
            self.found.push(alarm);
        }
    }

    /// All alarms, in the order in which they were found.
    pub(super) fn found(&self) -> &[String] {
        &self.found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signs_of_failures_are_found_once() {
        let text = "[    1.2] nvme nvme0: creating 1 I/O queues.\n\
                    [   30.1] rcu: INFO: rcu_preempt self-detected stall on CPU\n\
                    [   31.1] rcu: INFO: rcu_preempt detected stalls on CPUs/tasks:\n\
                    [   32.1] WARNING: CPU: 0 PID: 9 at fs/ext4/inode.c:1 ext4_x+0x1/0x2\n\
                    [   32.2] WARNING: fs/ext4/inode.c:1 at ext4_x+0x1/0x2, CPU#0: sh/9\n\
                    [   33.1] Out of memory: Killed process 7 (rds-csi)\n\
                    thread 'main' panicked at src/node/src/run.rs:1:1:\n\
                    [   34.1] BUG: kernel NULL pointer dereference\n\
                    init: the agent ended\n";
        let mut alarms = Alarms::default();
        alarms.scan("target", "ssh_packet_send_debug: send DEBUG: Broken pipe");
        alarms.scan("target", "Out of memory: Killed process 8 (memory-hog)");
        alarms.scan("node-a", text);
        alarms.scan("node-a", text);
        assert_eq!(alarms.found().len(), text.lines().count() - 1, "{:?}", alarms.found());
    }
}
