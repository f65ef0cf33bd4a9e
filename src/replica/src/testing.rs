//! A replica for unit tests.

use std::path::Path;
use std::sync::Arc;

use storage::TypeConfig;
use testkit::{Authority, Issued};

use crate::host::production::Server;
use crate::leader::clock::process_clock;
use crate::parts::Parts;
use crate::{DEFAULT_SNAPSHOT_EVERY, PeerAddress, ReplicaConfig, Timing, TlsFiles};

fn certificate(dir: &Path) -> TlsFiles {
    let authority = Authority::new().unwrap();
    let Issued { certificate, key } = authority.issue(&[], Some("spiffe://rds-csi/replica/a")).unwrap();
    let files = TlsFiles { ca: dir.join("ca"), cert: dir.join("cert"), key: dir.join("key") };
    std::fs::write(&files.ca, authority.pem()).unwrap();
    std::fs::write(&files.cert, certificate.pem()).unwrap();
    std::fs::write(&files.key, key.serialize_pem()).unwrap();
    files
}

/// The only configured replica, in `dir`, without its background tasks.
pub(crate) async fn opened(dir: &Path) -> Parts<TypeConfig> {
    let config = ReplicaConfig {
        data_dir: dir.join("data"),
        name: "a".to_owned(),
        peers: vec![PeerAddress { name: "a".to_owned(), address: "127.0.0.1:1".to_owned() }],
        tls: certificate(dir),
        timing: Timing::default(),
        snapshot_every: DEFAULT_SNAPSHOT_EVERY,
        finalization: crate::Finalization::default(),
    };
    let host = Arc::new(Server::new(&config).unwrap());
    Parts::open(host, config.into(), Box::new(process_clock())).await.unwrap()
}
