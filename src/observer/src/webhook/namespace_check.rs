//! Warns if KubeVirt runs in another namespace than the one configured. The API server then does not call the
//! webhook, so that nothing else would show that its deletions are not guarded.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::sleep;
use tracing::warn;

use crate::watch::Observer;

/// The shortest time between two checks.
const PAUSE: Duration = Duration::from_secs(1);

/// Logs a warning once for each unexpected namespace.
pub(super) async fn run(observer: &Observer, expected: &str) -> Infallible {
    check(observer, expected, |warning| warn!("{warning}")).await
}

async fn check(observer: &Observer, expected: &str, mut warn: impl FnMut(String)) -> Infallible {
    let mut changes = observer.changes();
    let mut reported = None;
    loop {
        let found = observer.index().unexpected_kubevirt_namespace(expected);
        if let Some(namespace) = found.as_ref().filter(|_| found != reported) {
            warn(warning(namespace, expected));
        }
        reported = found;
        if changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        sleep(PAUSE).await;
    }
}

fn warning(found: &str, expected: &str) -> String {
    format!(
        "KubeVirt runs in namespace {found}, but hotplug.kubevirt_namespace is {expected}: its deletions of \
         attachment pods are not guarded; set hotplug.kubevirtNamespace of the chart to {found}"
    )
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use serde_json::json;
    use tokio::time::timeout;

    use super::*;
    use crate::Index;

    async fn warnings(index: Index) -> Vec<String> {
        let (observer, _kubernetes) = Observer::simulated(index);
        let mut warnings = Vec::new();
        let checking = check(&observer, "kubevirt", |warning| warnings.push(warning));
        assert!(timeout(PAUSE, checking).await.is_err());
        warnings
    }

    fn in_namespaces(namespaces: &[&str]) -> Index {
        let of = |namespace: &&str| {
            json!({
                "apiVersion": "kubevirt.io/v1", "kind": "KubeVirt",
                "metadata": {"name": "kubevirt", "namespace": namespace}, "spec": {},
            })
        };
        let objects: Vec<_> = namespaces.iter().map(of).collect();
        Index::recorded("rds.csi.srvlab.io", &objects, Instant::now()).expect("a KubeVirt object")
    }

    #[tokio::test(start_paused = true)]
    async fn an_unexpected_kubevirt_namespace_is_reported_once() {
        let found = warnings(in_namespaces(&["openshift-cnv"])).await;
        let [warning] = found.as_slice() else { panic!("{found:?}") };
        assert!(warning.contains("openshift-cnv") && warning.contains("not guarded"), "{warning}");
        assert_eq!(warnings(in_namespaces(&["kubevirt"])).await, [""; 0]);
        assert_eq!(warnings(in_namespaces(&[])).await, [""; 0]);
        assert_eq!(warnings(Index::new()).await, [""; 0], "not listed yet");
    }
}
