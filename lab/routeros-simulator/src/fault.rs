//! Faults that tests inject. A fault applies to a given number of the next commands in its scope.

use std::collections::VecDeque;
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// The command does not run and gets no response. The channel stays open until the client gives up.
    Hang,
    /// The connection drops; the command does not run.
    DropBeforeEffect,
    /// The command runs; the connection drops before the response.
    DropAfterEffect,
    /// A disk is added without its export, the script stops and the connection drops.
    HalfDone,
    /// The first change of a disk or file fails with this message, for example `not enough space`.
    Fail(String),
    /// The command runs after this additional delay.
    Slow(Duration),
    /// The script pauses after this number of its outermost commands, until
    /// [`resume`](crate::Simulator::resume). Other scripts run in between, as on hardware.
    PauseAfter(usize),
    /// The command runs; these bytes replace its response.
    Garbage(Vec<u8>),
    /// The command runs normally, and a second time at [`deliver_held`](crate::Simulator::deliver_held).
    DuplicateLater,
    /// The connection drops; the command runs only at [`deliver_held`](crate::Simulator::deliver_held).
    DelayDelivery,
}

/// Which commands a fault affects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    Any,
    Containing(String),
}

#[derive(Debug, Default)]
pub(crate) struct Faults {
    pending: VecDeque<(Fault, Scope, u32)>,
}

impl Faults {
    pub(crate) fn add(&mut self, fault: Fault, scope: Scope, count: u32) {
        if count > 0 {
            self.pending.push_back((fault, scope, count));
        }
    }

    /// The fault for `command`, if any. Counts down the fault's remaining commands.
    pub(crate) fn next_for(&mut self, command: &str) -> Option<Fault> {
        let index = self.pending.iter().position(|(_, scope, _)| match scope {
            Scope::Any => true,
            Scope::Containing(text) => command.contains(text.as_str()),
        })?;
        let (fault, _, remaining) = self.pending.get_mut(index)?;
        let fault = fault.clone();
        *remaining -= 1;
        if *remaining == 0 {
            self.pending.remove(index);
        }
        Some(fault)
    }

    /// Number of commands that are still to be affected.
    pub(crate) fn remaining(&self) -> u32 {
        self.pending.iter().map(|(_, _, remaining)| remaining).sum()
    }

    pub(crate) fn clear(&mut self) {
        self.pending.clear();
    }
}
