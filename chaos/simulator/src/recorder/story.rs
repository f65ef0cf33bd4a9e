//! Adds what the shipped programs log to the events of the seed that runs on this thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::sync::{Arc, Once, Weak};

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::node::Node;
use crate::replica::hosts::host_name;
use crate::runtime::current_process;
use crate::world::World;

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
        let is_shipped =
            ["controller", "storage_server", "node"].iter().any(|name| metadata.target().starts_with(name));
        metadata.is_event() && *metadata.level() <= Level::INFO && is_shipped
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let Some(world) = WORLD.with_borrow(Weak::upgrade) else { return };
        let process = current_process();
        let host = world.hosts.iter().position(|host| host.process() == Some(process)).map(host_name);
        let node = world.nodes.iter().find(|node| node.plugin() == Some(process)).map(Node::name);
        let server = world.server_of(process);
        let Some(mut line) = host.or(node).or(server.map(|on| format!("appliance {on}"))) else { return };
        line.push(':');
        let mut fields = BTreeMap::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let value = format!("{value:?}");
            // Writing to a string cannot fail.
            let _ = match field.name() {
                "message" => write!(line, " {value}"),
                name => write!(line, " {name}={value}"),
            };
            fields.insert(field.name(), value.trim_matches('"').to_owned());
        });
        world.log_event(|| line);
        server.into_iter().for_each(|on| judge_pool(&world, on, &fields));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Only its log shows why the pool has changed a file.
fn judge_pool(world: &World, on: usize, fields: &BTreeMap<&str, String>) {
    let field = |name| fields.get(name).map_or("", String::as_str);
    if field("message").starts_with("gave up a snapshot") {
        world.guard_has_given_up(on, field("snapshot"));
    } else if let ("change completed", Ok(number)) = (field("message"), field("fence").parse()) {
        let object = [field("volume"), field("snapshot")].concat();
        world.pool_has_changed(on, field("change"), object, number);
    }
}
