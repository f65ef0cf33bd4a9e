//! `ctl nodes`: the table of nodes.

use commands::table::Table;
use proto::operator::v1::ListNodesReply;
use text::units;

use super::versions;

pub(super) fn render(reply: &ListNodesReply) -> String {
    let mut table = Table::new(["NODE", "SESSION", "LAST REPORT", "ACCESS", "VOLUMES", "VERSION", "PROBLEM"]);
    for node in &reply.nodes {
        let limit = if node.max_volumes > 0 { format!(" of {}", node.max_volumes) } else { String::new() };
        let silence = if node.is_lost() { "has volumes, but does not report" } else { "" };
        let problem = [&node.problem, &node.recovery, silence].into_iter().find(|text| !text.is_empty());
        table.row([
            node.id.clone(),
            node.session.clone(),
            node.last_report_ms.map(|ms| format!("{} ago", units::duration(ms))).unwrap_or_default(),
            node.authentication.clone(),
            format!("{}{limit}", node.volume_ids.len()),
            versions::shown(node.version.as_deref()),
            problem.unwrap_or_default().to_owned(),
        ]);
    }
    table.render_or("No node has registered.")
}
