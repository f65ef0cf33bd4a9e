//! The pair's small files. Those in the pool exist once, and the server that has mounted the pool reaches them.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{SystemTime, UNIX_EPOCH};

use appliance::pair::Note;
use storage_server::Hold;
use storage_server::pair::{Files, Item, Mark, Mount};

use crate::machine::Machine;
use crate::world::World;

/// By name: the content, and the time of the last write.
pub(crate) type Directory = BTreeMap<String, (Vec<u8>, SystemTime)>;

/// What a reboot removes.
#[derive(Debug, Default)]
pub(crate) struct Transient {
    /// One bit for each.
    marks: u32,
    items: Directory,
    /// The lock ends with its holder.
    verifying: Weak<()>,
    question: Weak<String>,
}

impl Transient {
    pub(crate) fn is_marked(&self, mark: Mark) -> bool {
        self.marks & 1 << mark as u32 != 0
    }

    pub(crate) fn set_mark(&mut self, mark: Mark, holds: bool) {
        self.marks = self.marks & !(1 << mark as u32) | u32::from(holds) << mark as u32;
    }
}

fn name_of(item: Item<'_>) -> String {
    format!("{item:?}")
}

/// The state directory after the set-up.
pub(crate) fn set_up() -> Directory {
    Directory::from([(name_of(Item::Secret), (Vec::new(), UNIX_EPOCH))])
}

impl World {
    fn directory_of(&mut self, at: usize, item: Item<'_>) -> io::Result<&mut Directory> {
        let server = &mut self.servers[at];
        match item {
            Item::Incarnation | Item::SentWhileAlone | Item::Inbox => Ok(&mut server.transient.items),
            Item::Secret | Item::Verified => Ok(&mut server.kept),
            Item::InPool(_) if server.is_mounted => Ok(&mut self.in_pool),
            Item::InPool(_) => Err(io::ErrorKind::NotFound.into()),
        }
    }
}

impl Machine {
    fn find(&self, item: Item<'_>) -> Option<(Vec<u8>, SystemTime)> {
        self.world().directory_of(self.at, item).ok()?.get(&name_of(item)).cloned()
    }
}

impl Files for Machine {
    fn is_marked(&self, mark: Mark) -> bool {
        self.server().transient.is_marked(mark)
    }

    fn set_mark(&self, mark: Mark, holds: bool) -> io::Result<()> {
        if self.is_marked(mark) != holds {
            self.server().transient.set_mark(mark, holds);
            self.risk_fault();
        }
        Ok(())
    }

    fn store_note(&self, note: &Note) -> io::Result<()> {
        let at = self.at;
        self.change(&format!("store {note:?}"), || {
            let mut world = self.world();
            world.servers[at].note = note.clone();
            let before = world.servers[at].confirmed_fence;
            if note.fence < before {
                world.violate("fence", format!("server {at} follows epoch {} after {before}", note.fence));
            }
            Ok(())
        })?;
        self.server().confirmed_fence = note.fence;
        Ok(())
    }

    fn path(&self, item: Item<'_>) -> PathBuf {
        name_of(item).into()
    }

    fn read(&self, item: Item<'_>) -> io::Result<Vec<u8>> {
        Ok(self.find(item).ok_or(io::ErrorKind::NotFound)?.0)
    }

    fn write(&self, item: Item<'_>, content: &[u8]) -> io::Result<()> {
        if matches!(item, Item::InPool(_)) && self.is_mounted() {
            self.write_file_system()?;
        }
        let mut world = self.world();
        let file = (content.to_vec(), UNIX_EPOCH + world.since_1970());
        world.directory_of(self.at, item)?.insert(name_of(item), file);
        if matches!(item, Item::InPool("journal.json")) {
            world.check_journal(self.at, content);
        }
        Ok(())
    }

    fn remove(&self, item: Item<'_>) -> io::Result<()> {
        self.world().directory_of(self.at, item)?.remove(&name_of(item));
        Ok(())
    }

    fn modified_at(&self, item: Item<'_>) -> Option<SystemTime> {
        Some(self.find(item)?.1)
    }

    fn try_lock_verification(&self) -> io::Result<Option<Hold>> {
        let verifying = &mut self.server().transient.verifying;
        if verifying.strong_count() > 0 {
            return Ok(None);
        }
        let lock = Arc::new(());
        *verifying = Arc::downgrade(&lock);
        Ok(Some(Box::new(lock)))
    }

    fn post_question(&self, question: &[u8]) -> io::Result<Hold> {
        let question = Arc::new(String::from_utf8_lossy(question).into_owned());
        self.server().transient.question = Arc::downgrade(&question);
        Ok(Box::new(question))
    }

    fn posted_question(&self) -> Option<String> {
        self.server().transient.question.upgrade().map(|question| question.to_string())
    }
}
