//! The commands that messages recommend. A server can have several pools, and a command for the wrong one would do harm.

use types::{NodeId, VolumeId};

/// What the name of a further pool's user has before the pool's name.
pub const POOL_USER_PREFIX: &str = "rds-csi-";

/// Something that an operator can do on a Linux server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy<'a> {
    Init,
    Check,
    /// Makes the pool use all of its disk, after that was enlarged.
    Grow,
    /// Creates the missing exports.
    Restore,
    RestoreUnconfirmed,
    /// Restart the unit of the exports, which removes them and makes them again.
    RestartExports,
    /// Without a node if that is not known.
    Cut(&'a VolumeId, Option<&'a NodeId>),
    EndLogins,
    EndMaintenance,
    ListDifferences,
    StartService,
    ServiceLog,
    StopService,
}

/// Which of a server's pools a message is about.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Site {
    /// `None` for the first pool.
    pub pool: Option<String>,
    pub is_pair: bool,
}

impl Site {
    /// The pool that this user's login leads to.
    pub fn of_login(user: &str, is_pair: bool) -> Self {
        Self { pool: user.strip_prefix(POOL_USER_PREFIX).map(str::to_owned), is_pair }
    }

    /// The command for this pool, in backticks.
    pub fn command(&self, remedy: Remedy<'_>) -> String {
        let own = |words: &str| {
            let flag = self.pool.as_ref().map(|pool| format!("--pool {pool} ")).unwrap_or_default();
            format!("`rds-csi storage-server {flag}{words}`")
        };
        match remedy {
            Remedy::Init => own("init"),
            Remedy::Check => own("check"),
            Remedy::Grow => own("grow"),
            Remedy::Restore => own("restore"),
            Remedy::RestoreUnconfirmed => own("restore --unconfirmed"),
            // On a pair that unit is off.
            Remedy::RestartExports if self.is_pair => own("restore"),
            Remedy::RestartExports => format!("`systemctl restart {}`", self.unit("exports")),
            Remedy::Cut(volume, node) => {
                own(&format!("cut {volume} {}", node.map_or("NODE", NodeId::as_str)))
            }
            Remedy::EndLogins => own("end-logins"),
            Remedy::EndMaintenance => own("maintenance end"),
            Remedy::ListDifferences => own("repair"),
            Remedy::StartService => format!("`systemctl start {}`", self.service_unit()),
            Remedy::ServiceLog => format!("`journalctl -u {}`", self.service_unit()),
            Remedy::StopService => format!("`systemctl stop {}`", self.service_unit()),
        }
    }

    /// What to append to a message of a server before 0.4.0, which quotes the commands for a first pool that is not mirrored.
    /// Empty if those are right.
    pub fn note_for_old_server(&self) -> String {
        let mut note = String::new();
        if let Some(pool) = &self.pool {
            note += &format!(
                ". For this pool, add `--pool {pool}` after `storage-server`, and `@{pool}` to a unit's name"
            );
        }
        if self.is_pair {
            note += &format!(
                ". On a pair, {} replaces a restart of the exports' unit",
                self.command(Remedy::Restore)
            );
        }
        note
    }

    /// The unit of the process that owns the pool.
    pub fn service_unit(&self) -> String {
        self.unit(if self.is_pair { "pair" } else { "pool" })
    }

    /// The name of this pool's unit of one kind, without `.service`.
    pub fn unit(&self, kind: &str) -> String {
        let instance = self.pool.as_ref().map(|pool| format!("@{pool}")).unwrap_or_default();
        format!("rds-csi-{kind}{instance}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_server_needs_a_note_unless_it_has_a_first_pool_without_a_mirror() {
        let note = |user, is_pair| Site::of_login(user, is_pair).note_for_old_server();
        assert_eq!(note("rds-csi", false), "");
        assert!(note("rds-csi-fast", false).contains("`--pool fast`"));
        assert!(note("rds-csi", true).contains("`rds-csi storage-server restore`"));
    }

    #[test]
    fn commands_name_a_further_pool_and_suit_a_pair() {
        for (user, is_pair, remedy, command) in [
            ("rds-csi", false, Remedy::Check, "`rds-csi storage-server check`"),
            ("rds-csi", false, Remedy::RestartExports, "`systemctl restart rds-csi-exports`"),
            ("rds-csi-fast", false, Remedy::Grow, "`rds-csi storage-server --pool fast grow`"),
            ("rds-csi-fast", false, Remedy::Check, "`rds-csi storage-server --pool fast check`"),
            ("rds-csi-fast", false, Remedy::RestartExports, "`systemctl restart rds-csi-exports@fast`"),
            ("rds-csi-fast", true, Remedy::RestartExports, "`rds-csi storage-server --pool fast restore`"),
            ("rds-csi-fast", true, Remedy::ServiceLog, "`journalctl -u rds-csi-pair@fast`"),
        ] {
            assert_eq!(Site::of_login(user, is_pair).command(remedy), command);
        }
    }
}
