//! A client of another replica.

use proto::peer::v1::peer_client::PeerClient;

use crate::codec::MAX_MESSAGE_BYTES;
use crate::platform::{Host, Platform};

pub(crate) type Channel<P> = <<P as Platform>::Host as Host<P>>::Channel;
pub(crate) type Client<P> = PeerClient<Channel<P>>;

pub(crate) fn client<P: Platform>(host: &P::Host, name: &str, address: &str) -> Result<Client<P>, String> {
    Ok(PeerClient::new(host.channel(name, address)?)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES))
}
