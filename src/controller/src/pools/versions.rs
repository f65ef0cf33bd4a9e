//! The versions of the program on an appliance's servers, for `ctl`, the status page and messages.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use backend::Site;
use futures::future::join_all;

use super::Appliance;
use crate::pools::appliance::if_known;

impl Appliance {
    /// Of the process that serves this replica's login; `None` for RouterOS, and without an answer.
    pub(crate) async fn version(&self) -> Option<String> {
        if_known(self.backend().inspection.as_ref()?.version()).await.flatten()
    }

    /// Finds out whether the server's messages need [`Appliance::note`].
    pub(super) async fn check_age(&self) {
        if self.site != Site::default()
            && let Some(inspection) = &self.backend().inspection
            && let Some(Some(version)) = if_known(inspection.version()).await
        {
            self.is_old.store(version.is_empty(), Ordering::Relaxed);
        }
    }

    /// By the addresses of those servers of a pair that answer.
    pub(crate) async fn pair_versions(&self) -> BTreeMap<String, String> {
        let (Some(config), Some(logins)) = (&self.settings.login.pair, &self.backend().pair) else {
            return BTreeMap::new();
        };
        let versions = join_all(logins.each_ref().map(|login| if_known(login.version())));
        let answers = config.servers.iter().zip(versions.await);
        answers.filter_map(|(address, version)| Some((address.to_string(), version??))).collect()
    }
}
