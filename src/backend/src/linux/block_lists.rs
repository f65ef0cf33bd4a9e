//! The blocks of snapshots.

use async_trait::async_trait;
use proto::storage::v1::{ListBlocksReply, ListBlocksRequest};

use super::LinuxServer;
use crate::{BackendError, BlockLists, BlockPage, BlockQuery};

#[async_trait]
impl BlockLists for LinuxServer {
    async fn blocks(&self, query: &BlockQuery) -> Result<BlockPage, BackendError> {
        let request = ListBlocksRequest {
            volume_id: query.volume.to_string(),
            target_id: query.target.to_string(),
            base_id: query.base.clone().map(String::from),
            start_bytes: query.start_bytes,
        };
        page(query.start_bytes, self.ask(self.client.clone().list_blocks(request)).await?)
    }
}

/// A backup trusts these ranges, and a page that does not advance would be asked for without end.
fn page(
    start_bytes: u64,
    ListBlocksReply { bounds, next_bytes }: ListBlocksReply,
) -> Result<BlockPage, BackendError> {
    let (pairs, rest) = bounds.as_chunks::<2>();
    let is_ordered = [start_bytes].iter().chain(&bounds).chain(&next_bytes).is_sorted();
    if !is_ordered || !rest.is_empty() || next_bytes == Some(start_bytes) {
        return Err(BackendError::unavailable("its list of blocks is out of order"));
    }
    Ok(BlockPage { ranges: pairs.iter().map(|[start, end]| *start..*end).collect(), next_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_refused_unless_it_is_ordered_and_advances() {
        let of =
            |bounds: &[u64], next_bytes| page(4, ListBlocksReply { bounds: bounds.to_vec(), next_bytes });
        assert_eq!(of(&[4, 6, 7, 9], Some(9)).map(|page| page.ranges), Ok(vec![4..6, 7..9]));
        for (bounds, next) in
            [(&[3, 6][..], None), (&[6, 5], None), (&[4], None), (&[4, 9], Some(8)), (&[], Some(4))]
        {
            assert!(of(bounds, next).is_err(), "{bounds:?}, {next:?}");
        }
    }
}
