//! Reads the body of a request within a bounded memory.
//!
//! A review of usual size waits for no other request, so unfinished or slow ones cannot delay it; the limit on
//! connections bounds their memory. Only a larger body needs a permit.

use axum::extract::Request;
use axum::http::StatusCode;
use bounded_http::ClientAddress;
use futures::StreamExt;

use crate::permits::{Permit, Permits};

/// The largest request body: two objects of etcd's largest size, in JSON.
pub const MAX_REVIEW_BYTES: usize = 3 << 20;
/// The largest body that needs no permit. An attachment pod with a few volumes has a tenth of it.
const USUAL_REVIEW_BYTES: usize = 64 << 10;
/// Larger reviews in memory at the same time. Others wait, until their response times out.
const MAX_LARGE_REVIEWS: usize = 16;
const MAX_LARGE_REVIEWS_OF_ONE_ADDRESS: usize = 4;

#[derive(Debug)]
pub(super) struct Bodies {
    large: Permits,
}

pub(super) struct Body<'a> {
    pub(super) bytes: Vec<u8>,
    /// To be kept as long as what was parsed from the bytes.
    pub(super) permit: Option<Permit<'a>>,
}

impl Bodies {
    pub(super) fn new() -> Self {
        Self { large: Permits::new(MAX_LARGE_REVIEWS, MAX_LARGE_REVIEWS_OF_ONE_ADDRESS) }
    }

    pub(super) async fn read(&self, request: Request) -> Result<Body<'_>, (StatusCode, String)> {
        let address = request.extensions().get::<ClientAddress>().and_then(|address| address.0);
        let mut chunks = request.into_body().into_data_stream();
        let mut body = Body { bytes: Vec::new(), permit: None };
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk
                .map_err(|error| (StatusCode::BAD_REQUEST, format!("cannot read the body: {error}\n")))?;
            let length = body.bytes.len() + chunk.len();
            if length > MAX_REVIEW_BYTES {
                return Err((
                    StatusCode::PAYLOAD_TOO_LARGE,
                    format!("the body has more than {MAX_REVIEW_BYTES} bytes\n"),
                ));
            }
            if length > USUAL_REVIEW_BYTES && body.permit.is_none() {
                let busy =
                    || (StatusCode::SERVICE_UNAVAILABLE, "too many large reviews are waiting\n".to_owned());
                body.permit = Some(self.large.acquire(address).await.ok_or_else(busy)?);
            }
            body.bytes.extend_from_slice(&chunk);
        }
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use futures::{FutureExt, stream};

    use super::*;

    fn request(from: u8, bytes: usize, is_finished: bool) -> Request {
        let sent = stream::iter([Ok::<_, std::io::Error>(vec![b' '; bytes])]);
        let rest = if is_finished { stream::empty().boxed() } else { stream::pending().boxed() };
        let mut request = Request::new(axum::body::Body::from_stream(sent.chain(rest)));
        request.extensions_mut().insert(ClientAddress(Some(IpAddr::from([192, 0, 2, from]))));
        request
    }

    #[test]
    fn unfinished_requests_delay_only_large_reviews_of_their_own_address() {
        let bodies = Bodies::new();
        let large = USUAL_REVIEW_BYTES + 1;
        let mut unfinished: Vec<_> = [0, large]
            .repeat(48)
            .into_iter()
            .map(|bytes| Box::pin(bodies.read(request(1, bytes, false))))
            .collect();
        assert!(unfinished.iter_mut().all(|reading| reading.now_or_never().is_none()));
        let is_read =
            |from, bytes| matches!(bodies.read(request(from, bytes, true)).now_or_never(), Some(Ok(_)));
        assert!(is_read(1, USUAL_REVIEW_BYTES) && is_read(2, MAX_REVIEW_BYTES));
        assert!(!is_read(1, large));
        drop(unfinished);
        assert!(is_read(1, large));
    }
}
