//! Adds what the shipped controller logs to the events of the seed that runs on this thread.

use std::cell::RefCell;
use std::fmt::{self, Write};
use std::sync::{Arc, Once, Weak};

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use super::hosts::host_name;
use super::runtime::current_process;
use super::world::World;

thread_local! {
    static WORLD: RefCell<Weak<World>> = const { RefCell::new(Weak::new()) };
}

/// Until the world is dropped, or another one is followed.
pub(crate) fn follow(world: &Arc<World>) {
    static INSTALLED: Once = Once::new();
    // With another subscriber, the events only lack these lines.
    INSTALLED.call_once(|| drop(tracing::subscriber::set_global_default(Story)));
    WORLD.set(Arc::downgrade(world));
}

struct Story;

impl Subscriber for Story {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO && metadata.target().starts_with("controller")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let Some(world) = WORLD.with_borrow(Weak::upgrade) else { return };
        let process = Some(current_process());
        let Some(host) = world.hosts.iter().position(|host| host.process() == process) else { return };
        let mut line = format!("{}:", host_name(host));
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            // Writing to a string cannot fail.
            let _ = match field.name() {
                "message" => write!(line, " {value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        world.log_event(|| line);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
