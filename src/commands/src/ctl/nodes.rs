//! `ctl nodes`: the table of nodes.

use proto::operator::v1::ListNodesReply;

use super::versions;
use crate::table::Table;
use text::units;

pub(super) fn render(reply: &ListNodesReply) -> String {
    let mut table = Table::new(["NODE", "SESSION", "LAST REPORT", "ACCESS", "VOLUMES", "VERSION", "PROBLEM"]);
    for node in &reply.nodes {
        let limit = if node.max_volumes > 0 { format!(" of {}", node.max_volumes) } else { String::new() };
        table.row([
            node.id.clone(),
            node.session.clone(),
            node.last_report_ms.map(|ms| format!("{} ago", units::duration(ms))).unwrap_or_default(),
            node.authentication.clone(),
            format!("{}{limit}", node.volume_ids.len()),
            versions::shown(node.version.as_deref()),
            (if node.problem.is_empty() { &node.recovery } else { &node.problem }).clone(),
        ]);
    }
    table.render_or("No node has registered.")
}
