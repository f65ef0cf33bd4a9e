//! Authentication by the plugin's ServiceAccount token, for nodes without a certificate (`docs/design.md`,
//! "Security").
//!
//! The token is read for each call, because kubelet renews the file long before the token expires. It is
//! marked as sensitive and never logged.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// The longest token that the controllers accept, in bytes.
const MAX_TOKEN_BYTES: u64 = 16 * 1024;

#[derive(Debug, Clone)]
pub(crate) struct Credentials {
    /// `None` if the node has a certificate.
    pub(crate) token_file: Option<PathBuf>,
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(file) = &self.token_file {
            // UNAVAILABLE, so that the call is retried: the file may exist by then.
            let token = bearer(file).map_err(|problem| {
                Status::unavailable(format!("cannot read the token {}: {problem}", file.display()))
            })?;
            request.metadata_mut().insert("authorization", token);
        }
        Ok(request)
    }
}

/// The value of the `authorization` header. Blocking reads are acceptable: the file is small and in memory.
fn bearer(file: &Path) -> Result<MetadataValue<Ascii>, String> {
    let mut token = String::new();
    let file = File::open(file).map_err(|error| error.to_string())?;
    file.take(MAX_TOKEN_BYTES + 1).read_to_string(&mut token).map_err(|error| error.to_string())?;
    let token = token.trim();
    if token.is_empty() || token.len() as u64 > MAX_TOKEN_BYTES {
        return Err(format!("its length is not 1 to {MAX_TOKEN_BYTES} bytes"));
    }
    let value = MetadataValue::try_from(format!("Bearer {token}"));
    let mut value = value.map_err(|_| "it has characters that are not valid in a token".to_owned())?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_current_token_is_sent_and_never_printed() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("token");
        let mut credentials = Credentials { token_file: Some(file.clone()) };
        for token in ["first", "second"] {
            fs::write(&file, format!("{token}\n")).unwrap();
            let request = credentials.call(Request::new(())).unwrap();
            let value = request.metadata().get("authorization").unwrap();
            assert_eq!(value.to_str().unwrap(), format!("Bearer {token}"));
            assert!(!format!("{:?}", request.metadata()).contains(token));
        }
        for invalid in [String::new(), "a\nb".to_owned(), "x".repeat(MAX_TOKEN_BYTES as usize + 1)] {
            fs::write(&file, &invalid).unwrap();
            let refused = credentials.call(Request::new(())).unwrap_err();
            assert_eq!(refused.code(), tonic::Code::Unavailable);
            assert!(invalid.is_empty() || !refused.message().contains(&invalid));
        }
        fs::remove_file(&file).unwrap();
        assert!(credentials.call(Request::new(())).is_err());

        let without = Credentials { token_file: None }.call(Request::new(())).unwrap();
        assert!(without.metadata().is_empty());
    }
}
