//! Opens TCP connections to other replicas.
//!
//! Linux drops a SYN that arrives while the listening socket is being closed, and the sender repeats it only after a second.
//! Followers connect at that very moment when the leader's process ends, and the fast election needs the refusal.

use std::error::Error;
use std::time::Duration;
use std::{io, iter};

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::transport::Uri;
use tower::{BoxError, Service};

/// After this time without an answer to the SYN, there is a second attempt without a limit of its own.
pub(crate) const FIRST_ATTEMPT: Duration = Duration::from_millis(20);

pub(crate) async fn connect(uri: Uri) -> Result<TokioIo<TcpStream>, BoxError> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(FIRST_ATTEMPT));
    match connector.call(uri.clone()).await {
        Err(error) if is_caused_by(&error, io::ErrorKind::TimedOut) => {
            connector.set_connect_timeout(None);
            Ok(connector.call(uri).await?)
        }
        first => Ok(first?),
    }
}

pub(crate) fn is_caused_by(error: &(dyn Error + 'static), kind: io::ErrorKind) -> bool {
    iter::successors(Some(error), |cause| (*cause).source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == kind)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::net::TcpSocket;

    use super::*;

    const BEFORE_THE_KERNEL_REPEATS: Duration = Duration::from_millis(900);

    #[tokio::test]
    async fn a_dropped_syn_does_not_hide_a_refusal() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(0).unwrap().into_std().unwrap();
        let address = listener.local_addr().unwrap();
        // With this connection the backlog is full, and the listener drops the next SYN.
        let _queued = TcpStream::connect(address).await.unwrap();
        let mut connecting = Box::pin(connect(format!("http://{address}").parse().unwrap()));
        assert!((&mut connecting).now_or_never().is_none());

        drop(listener);
        let answer = tokio::time::timeout(BEFORE_THE_KERNEL_REPEATS, connecting).await.expect("an answer");
        let error = answer.unwrap_err();
        assert!(is_caused_by(&*error, io::ErrorKind::ConnectionRefused), "{error:?}");
    }
}
