//! Reads the API server's answers one object at a time, and limits each object before it is parsed.
//!
//! The client's own lists and watches hold a whole page, and parse `managedFields` into trees. A tenant decides the size
//! of both.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use futures::{AsyncBufRead, AsyncBufReadExt};
use kube::Client;
use kube::api::ListParams;
use kube::core::{ListMeta, Request, Status, request};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use text::json::{Limits, ValueEnd, without};
use text::with_causes;
use tokio::time::timeout;

/// Of one object as it arrives. etcd stores 1.5 MiB by default, and JSON needs up to six bytes for a character.
const MAX_SENT_BYTES: usize = 64 << 20;
/// Of one object without its unused fields, like the next one.
const MAX_USED_BYTES: usize = 1 << 20;
const LIMITS: Limits = Limits { values: 16_384, string_bytes: MAX_USED_BYTES };

/// Fields that are large in some ordinary objects, and that the driver does not read. No parser sees them.
fn is_unused(parent: &str, key: &str) -> bool {
    match parent {
        "metadata" => matches!(key, "managedFields" | "finalizers"),
        "labels" | "annotations" => !key.contains("kubevirt.io") && !key.starts_with("rds.csi.srvlab.io/"),
        "spec" => matches!(key, "affinity" | "tolerations" | "template"),
        "status" => matches!(key, "images" | "interfaces" | "volumesAttached"),
        "containers" | "initContainers" | "ephemeralContainers" => {
            !matches!(key, "volumeMounts" | "volumeDevices")
        }
        "configMap" | "secret" | "projected" | "downwardAPI" => true,
        _ => false,
    }
}

/// For the objects whose labels and annotations are needed.
pub(crate) fn is_unused_beside_metadata(parent: &str, key: &str) -> bool {
    !matches!(parent, "labels" | "annotations") && is_unused(parent, key)
}

/// For VirtualMachines.
pub(crate) fn is_unused_beside_template(parent: &str, key: &str) -> bool {
    (parent, key) != ("spec", "template") && is_unused(parent, key)
}

/// For the objects that a schedule selects by their labels.
pub(crate) fn is_unused_by_schedules(parent: &str, key: &str) -> bool {
    parent != "labels" && is_unused_beside_template(parent, key)
}

pub(crate) type BuiltRequest = Result<axum::http::Request<Vec<u8>>, request::Error>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("{} ({})", .0.message, .0.code)]
    Refused(Box<Status>),
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
    #[error("the API server's answer is incomplete")]
    Ended,
    #[error("an object in Kubernetes is too large to read")]
    TooLarge,
    #[error("{0}")]
    Other(String),
}

impl From<ReadError> for String {
    fn from(error: ReadError) -> Self {
        error.to_string()
    }
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        let mut next: Option<&(dyn Error + 'static)> = Some(&error);
        while let Some(cause) = next {
            if cause.downcast_ref::<io::Error>().map(io::Error::kind) == Some(io::ErrorKind::UnexpectedEof) {
                return Self::Ended;
            }
            next = cause.source();
        }
        Self::Other(with_causes(error.to_string(), &error))
    }
}

fn malformed(why: &str) -> ReadError {
    ReadError::Other(format!("cannot parse the API server's answer: {why}"))
}

/// What is known also of an object that is too large. The API server limits each of these.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Identity {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) resource_version: String,
}

/// The text of one object.
pub(crate) struct Item {
    sent: Vec<u8>,
    /// Without the unused fields; `None` if that is too large.
    used: Option<Vec<u8>>,
}

fn used_part(sent: &[u8], is_unused: fn(&str, &str) -> bool) -> Option<Vec<u8>> {
    without(sent, is_unused, MAX_USED_BYTES).filter(|used| LIMITS.check(used).is_ok())
}

impl Item {
    fn new(sent: Vec<u8>) -> Self {
        Self { used: used_part(&sent, is_unused), sent }
    }

    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T, ReadError> {
        if self.used.is_none() { Err(ReadError::TooLarge) } else { self.parse_any_size() }
    }

    /// With more fields than [`Self::parse`], unless the object is too large with them.
    pub(crate) fn parse_without<T: DeserializeOwned>(
        &self,
        is_unused: fn(&str, &str) -> bool,
    ) -> Result<T, ReadError> {
        let Some(used) = used_part(&self.sent, is_unused) else { return self.parse() };
        serde_json::from_slice(&used).map_err(|error| malformed(&error.to_string()))
    }

    pub(crate) fn identity(&self) -> Result<Identity, ReadError> {
        #[derive(Deserialize)]
        struct Object {
            metadata: Identity,
        }
        self.parse_any_size::<Object>().map(|object| object.metadata)
    }

    /// `status.phase`, also of an object that is too large. Empty if there is none.
    pub(crate) fn phase(&self) -> Result<String, ReadError> {
        #[derive(Deserialize)]
        struct Object {
            status: Option<Phase>,
        }
        #[derive(Deserialize)]
        struct Phase {
            phase: Option<String>,
        }
        Ok(self.parse_any_size::<Object>()?.status.and_then(|status| status.phase).unwrap_or_default())
    }

    fn parse_any_size<T: DeserializeOwned>(&self) -> Result<T, ReadError> {
        serde_json::from_slice(self.used.as_ref().unwrap_or(&self.sent))
            .map_err(|error| malformed(&error.to_string()))
    }
}

/// The body of one answer.
pub(crate) struct Reader {
    body: Pin<Box<dyn AsyncBufRead + Send>>,
    /// The longest wait for more of it.
    patience: Duration,
}

impl Reader {
    pub(crate) async fn open(
        client: &Client,
        request: BuiltRequest,
        patience: Duration,
    ) -> Result<Self, ReadError> {
        let request = request.map_err(|error| ReadError::Other(error.to_string()))?;
        match timeout(patience, client.request_stream(request)).await {
            Ok(Ok(body)) => Ok(Self { body: Box::pin(body), patience }),
            Ok(Err(kube::Error::Api(status))) => Err(ReadError::Refused(status)),
            Ok(Err(error)) => Err(ReadError::Other(with_causes(error.to_string(), &error))),
            Err(_) => Err(ReadError::TimedOut(patience)),
        }
    }

    /// The answer to a request for one object.
    pub(crate) async fn object(mut self) -> Result<Item, ReadError> {
        self.value().await.map(Item::new)
    }

    /// Reads the rest, so that the connection can be used again.
    pub(crate) async fn finish(mut self) {
        while let Ok(length @ 1..) = self.piece().await.map(<[u8]>::len) {
            self.body.consume_unpin(length);
        }
    }

    /// The type and the object of a watch's next event.
    pub(crate) async fn event(&mut self) -> Result<(String, Item), ReadError> {
        let (mut verb, mut object) = (None, None);
        self.require(b'{').await?;
        while let Some(key) = self.key().await? {
            match key.as_str() {
                "type" => verb = Some(self.item().await?.parse::<String>()?),
                "object" => object = Some(self.item().await?),
                _ => drop(self.item().await?),
            }
        }
        verb.zip(object).ok_or_else(|| malformed("it is not an event"))
    }

    async fn page<F>(mut self, each: &mut F) -> Result<ListMeta, ReadError>
    where
        F: FnMut(Item) -> Result<(), ReadError>,
    {
        let (mut metadata, mut has_items) = (ListMeta::default(), false);
        self.require(b'{').await?;
        while let Some(key) = self.key().await? {
            has_items |= key == "items";
            if key == "items" && self.skip(b'[').await? {
                while !self.skip(b']').await? {
                    let item = self.item().await?;
                    each(item)?;
                    self.skip(b',').await?;
                }
            } else if key == "metadata" {
                metadata = self.item().await?.parse()?;
            } else {
                self.item().await?;
            }
        }
        self.finish().await;
        if has_items { Ok(metadata) } else { Err(malformed("it is not a list")) }
    }

    /// The key of the next member; `None` at the end of the object.
    async fn key(&mut self) -> Result<Option<String>, ReadError> {
        if self.skip(b'}').await? {
            return Ok(None);
        }
        self.skip(b',').await?;
        let key: String = self.item().await?.parse()?;
        self.require(b':').await?;
        Ok(Some(key))
    }

    /// A value inside an object or an array, which the end of the answer cannot follow.
    async fn item(&mut self) -> Result<Item, ReadError> {
        let value = self.value().await?;
        if self.piece().await?.is_empty() {
            return Err(ReadError::Ended);
        }
        if value.is_empty() { Err(malformed("a value is missing")) } else { Ok(Item::new(value)) }
    }

    async fn value(&mut self) -> Result<Vec<u8>, ReadError> {
        let (mut value, mut end) = (Vec::<u8>::new(), ValueEnd::default());
        loop {
            let piece = self.piece().await?;
            let found = end.find(piece);
            let length = found.unwrap_or(piece.len());
            if value.len() + length > MAX_SENT_BYTES {
                return Err(ReadError::TooLarge);
            }
            value.extend_from_slice(&piece[..length]);
            self.body.consume_unpin(length);
            if found.is_some() || length == 0 {
                return Ok(value);
            }
        }
    }

    async fn require(&mut self, byte: u8) -> Result<(), ReadError> {
        if self.skip(byte).await? { Ok(()) } else { Err(malformed("it is not a JSON object")) }
    }

    /// Skips white space, and `byte` if it follows. Returns whether it did.
    async fn skip(&mut self, byte: u8) -> Result<bool, ReadError> {
        loop {
            let next = *self.piece().await?.first().ok_or(ReadError::Ended)?;
            if next != byte && !next.is_ascii_whitespace() {
                return Ok(false);
            }
            self.body.consume_unpin(1);
            if next == byte {
                return Ok(true);
            }
        }
    }

    /// Empty at the end of the answer.
    async fn piece(&mut self) -> Result<&[u8], ReadError> {
        let patience = self.patience;
        let piece = timeout(patience, self.body.fill_buf()).await;
        piece.map_err(|_| ReadError::TimedOut(patience))?.map_err(ReadError::from)
    }
}

/// Passes the objects of all pages to `each`, and returns the list's resource version.
pub(crate) async fn list(
    client: &Client,
    collection: &str,
    mut parameters: ListParams,
    patience: Duration,
    mut each: impl FnMut(Item) -> Result<(), ReadError>,
) -> Result<String, ReadError> {
    loop {
        let request = Request::new(collection).list(&parameters);
        let page = Reader::open(client, request, patience).await?.page(&mut each).await?;
        parameters.continue_token = page.continue_.filter(|token| !token.is_empty());
        if parameters.continue_token.is_none() {
            return Ok(page.resource_version.unwrap_or_default());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::io::{BufReader, Cursor};

    use super::*;

    fn reader(text: &str) -> Reader {
        let body = BufReader::with_capacity(3, Cursor::new(text.as_bytes().to_vec()));
        Reader { body: Box::pin(body), patience: Duration::from_secs(60) }
    }

    async fn names(text: &str) -> Result<String, ReadError> {
        let mut names = String::new();
        let mut each = |item: Item| item.identity().map(|identity| names.push_str(&identity.name));
        reader(text).page(&mut each).await?;
        Ok(names)
    }

    #[tokio::test]
    async fn only_a_complete_list_is_a_list() {
        let list = r#"{"kind": "List", "items": [{"metadata":{"name":"a"}}, {"metadata":{"name":"b"}} ], "metadata": {}}"#;
        assert_eq!(names(list).await.unwrap(), "ab");
        assert_eq!(names(r#"{"items":null}"#).await.unwrap(), "");
        for wrong in (0..list.len()).map(|end| &list[..end]).chain(["{}", "[]", r#"{"items":[}"#]) {
            assert!(names(wrong).await.is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn a_watch_may_end_in_the_middle_of_an_event() {
        let event = r#"{"type":"ADDED","object":{"metadata":{"name":"a"}}}"#;
        for end in 0..event.len() {
            let mut watch = reader(&format!("{event}\n{}", &event[..end]));
            assert_eq!(watch.event().await.unwrap().0, "ADDED");
            assert!(matches!(watch.event().await, Err(ReadError::Ended)), "{end}");
        }
    }
}
