//! The versions of the program on an appliance's servers, for `ctl` and the status page.

use std::collections::BTreeMap;

use futures::future::join_all;
use storage::TypeConfig;

use super::Appliance;
use crate::appliance::if_known;

impl Appliance {
    /// Of the process that serves this replica's login; `None` for RouterOS, and without an answer.
    pub(crate) async fn version(&self) -> Option<String> {
        if_known::<TypeConfig, _>(self.backend().inspection.as_ref()?.version()).await.flatten()
    }

    /// By the addresses of those servers of a pair that answer.
    pub(crate) async fn pair_versions(&self) -> BTreeMap<String, String> {
        let (Some(config), Some(logins)) = (&self.settings.login.pair, &self.backend().pair) else {
            return BTreeMap::new();
        };
        let versions = join_all(logins.each_ref().map(|login| if_known::<TypeConfig, _>(login.version())));
        let answers = config.servers.iter().zip(versions.await);
        answers.filter_map(|(address, version)| Some((address.to_string(), version??))).collect()
    }
}
