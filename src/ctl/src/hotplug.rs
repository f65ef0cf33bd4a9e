//! `ctl hotplug`: the table of attachment pods whose deletion the hotplug webhook denies.

use commands::table::Table;
use proto::operator::v1::{HotplugHold, ListHotplugHoldsReply};
use text::units;

pub(super) fn render(reply: &ListHotplugHoldsReply) -> String {
    let mut table = Table::new(["NAMESPACE", "POD", "VMI", "NODE", "VOLUMES", "HELD", "REASON", "WHY"]);
    for hold in &reply.holds {
        let HotplugHold { namespace, pod, vmi, node_id, volumes, held_ms, reason, message, .. } = hold;
        table.row([
            namespace.clone(),
            pod.clone(),
            vmi.clone(),
            node_id.clone(),
            volumes.join(", "),
            units::duration(*held_ms),
            reason.clone(),
            message.clone(),
        ]);
    }
    table.render_or("No attachment pod is held.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_shows_the_reason_and_the_duration_of_a_hold() {
        let hold = HotplugHold {
            namespace: "vms".to_owned(),
            pod: "hp-volume-1".to_owned(),
            vmi: "web".to_owned(),
            node_id: "node-a".to_owned(),
            volumes: vec!["data".to_owned(), "logs".to_owned()],
            since_unix_ms: 1_800_000_000_000,
            held_ms: 12_000,
            reason: "LastHolder".to_owned(),
            message: "nothing else holds them".to_owned(),
        };
        let text = render(&ListHotplugHoldsReply { holds: vec![hold] });
        let expected = "\
NAMESPACE  POD          VMI  NODE    VOLUMES     HELD    REASON      WHY
vms        hp-volume-1  web  node-a  data, logs  12.0 s  LastHolder  nothing else holds them
";
        assert_eq!(text, expected);
    }
}
