//! A simulated API server that answers the chart's calls of `lookup` from a list of objects.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use serde_json::{Value, json};

use crate::chart::template_flags;
use crate::objects::text;

/// The kinds that the chart looks up, with their API versions and resources, and whether they are in a namespace.
const KINDS: [(&str, &str, &str, bool); 5] = [
    ("ConfigMap", "v1", "configmaps", true),
    ("Node", "v1", "nodes", false),
    ("PersistentVolume", "v1", "persistentvolumes", false),
    ("Secret", "v1", "secrets", true),
    ("StorageClass", "storage.k8s.io/v1", "storageclasses", false),
];

/// Renders the chart as in a cluster that has `objects`.
pub(crate) fn template_in(objects: &[Value], set: &str, flags: &[&str]) -> Output {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    let kubeconfig = tempfile::NamedTempFile::new().expect("a file");
    let settings = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "it",
        "clusters": [{"name": "it", "cluster": {"server": format!("http://{address}")}}],
        "contexts": [{"name": "it", "context": {"cluster": "it"}}],
    });
    fs::write(kubeconfig.path(), settings.to_string()).expect("a kubeconfig");
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for stream in listener.incoming().take_while(|_| !is_done.load(Ordering::SeqCst)) {
                // Helm reports a broken connection itself.
                let _ = stream.and_then(|stream| serve(&stream, objects));
            }
        });
        let cluster = ["--dry-run=server", "--kubeconfig", kubeconfig.path().to_str().expect("UTF-8")];
        let output = template_flags(set, &[&cluster, flags].concat());
        is_done.store(true, Ordering::SeqCst);
        TcpStream::connect(address).expect("the server wakes up");
        output
    })
}

fn serve(mut stream: &TcpStream, objects: &[Value]) -> io::Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let path = head.first().and_then(|line| line.split([' ', '?']).nth(1)).unwrap_or_default();
    let (status, body) = match answer(path, objects) {
        Some(body) => ("200 OK", body),
        None => (
            "404 Not Found",
            json!({"apiVersion": "v1", "kind": "Status", "reason": "NotFound", "code": 404}),
        ),
    };
    write!(stream, "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n{body}")
}

fn answer(path: &str, objects: &[Value]) -> Option<Value> {
    let path = path.strip_prefix("/apis/").or_else(|| path.strip_prefix("/api/"))?;
    let (version, path) =
        KINDS.into_iter().find_map(|(_, version, ..)| Some((version, path.strip_prefix(version)?)))?;
    let mut kinds = KINDS.into_iter().filter(|(_, own, ..)| *own == version);
    let mut parts = path.trim_start_matches("/namespaces/rds-csi").split('/').skip(1);
    let Some(resource) = parts.next() else {
        let resources = Vec::from_iter(kinds.map(
            |(kind, _, name, namespaced)| json!({"kind": kind, "name": name, "namespaced": namespaced}),
        ));
        return Some(json!({"kind": "APIResourceList", "groupVersion": version, "resources": resources}));
    };
    let (kind, ..) = kinds.find(|(_, _, name, _)| *name == resource)?;
    let mut items = objects.iter().filter(|object| object["kind"] == kind);
    match parts.next() {
        Some(name) => items.find(|object| text(object, "metadata/name") == name).cloned(),
        None => Some(
            json!({"apiVersion": version, "kind": format!("{kind}List"), "items": items.collect::<Vec<_>>()}),
        ),
    }
}
