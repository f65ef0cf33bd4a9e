//! Which of the pool's owners made what. A ledger cannot supply these facts, so they guard against an old or a wrong one.

use std::path::PathBuf;

use types::Generation;

use super::Records;
use crate::durable::if_there;
use crate::error::Result;
use crate::system::Naming;

/// The maker in a pool without an owner.
const NO_OWNER: &str = "-";

impl Records {
    fn maker_path(&self, id: &str) -> PathBuf {
        self.state.join("makers").join(id)
    }

    fn owner_name(&self) -> Result<PathBuf> {
        Ok(self.identity()?.owner.map_or(NO_OWNER.to_owned(), String::from).into())
    }

    /// Call it before the first file of a volume or a snapshot gets its name. A link has no data, so the sync of that file
    /// makes it durable in XFS's ordered log. A link that is lost only prevents an undo.
    pub(crate) fn store_maker(&self, id: &str) -> Result<()> {
        let path = self.maker_path(id);
        self.disk.change(Naming::Directory(&self.state.join("makers")))?;
        self.remove_maker(id)?;
        Ok(self.disk.change(Naming::Symlink { target: &self.owner_name()?, link: &path })?)
    }

    pub(crate) fn remove_maker(&self, id: &str) -> Result<()> {
        Ok(self.disk.change(Naming::RemoveTree(&self.maker_path(id)))?)
    }

    pub(crate) fn sync_makers(&self) -> Result<()> {
        Ok(self.disk.sync_directory(&self.state.join("makers"))?)
    }

    /// False also for what a release before 0.4.0 made.
    pub(crate) fn is_made_by_owner(&self, id: &str) -> Result<bool> {
        let path = self.maker_path(id);
        Ok(if_there(self.disk.read_link(&path))? == Some(self.owner_name()?))
    }

    fn takeover_path(&self) -> PathBuf {
        self.state.join("takeover.json")
    }

    /// Call it before the pool gets another owner. The epochs of the earlier ledgers are below the fence's term, and the new
    /// ledger has raised its own above it.
    pub(crate) fn store_takeover(&self) -> Result<()> {
        // An operator may have written a lower number into a damaged fence.
        let before = self.read::<u64>(&self.takeover_path()).ok().flatten();
        let term = self.fence()?.term().max(before.unwrap_or(0));
        self.with_room(|| self.write(&self.takeover_path(), &term))
    }

    /// Whether the generation is of a ledger from which the pool was taken over.
    pub(crate) fn is_of_earlier_owner(&self, generation: Generation) -> Result<bool> {
        Ok(self.read::<u64>(&self.takeover_path())?.is_some_and(|term| generation.epoch() < term))
    }
}
