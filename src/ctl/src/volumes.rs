//! Reads the list of volumes, page by page.

use std::time::{Duration, Instant};

use commands::Failure;
use proto::operator::v1::{ListVolumesReply, ListVolumesRequest};

use super::{Access, call};

const PAGE_VOLUMES: u32 = 5_000;

pub async fn list_volumes(access: &Access, deadline: Duration) -> Result<ListVolumesReply, Failure> {
    list_pages(ListVolumesRequest::default(), access, deadline).await
}

/// The same list, with the options of `request`.
pub(super) async fn list_pages(
    request: ListVolumesRequest,
    access: &Access,
    deadline: Duration,
) -> Result<ListVolumesReply, Failure> {
    let (begun, mut all) = (Instant::now(), ListVolumesReply::default());
    loop {
        let request = ListVolumesRequest { after: all.next.take(), limit: PAGE_VOLUMES, ..request.clone() };
        let list = async |client: &mut call::Client| client.list_volumes(request.clone()).await;
        let page = call::any_replica(access, deadline.saturating_sub(begun.elapsed()), list).await?;
        all.volumes.extend(page.volumes);
        all.next = page.next;
        if all.next.is_none() {
            return Ok(all);
        }
    }
}
