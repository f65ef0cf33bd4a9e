//! A node's report: parsed once, with bounds on everything that a node can send.

use proto::node::v1;
use state_machine::{BootId, IdError, Nqn, State, VolumeId};

use super::connection::Usage;

/// Volumes in one report.
const MAX_VOLUMES: usize = 4096;
/// Holders that are kept for a volume.
const MAX_HOLDERS: usize = 16;
/// Length of a kept text: a holder, or the reason why something is unknown.
const MAX_TEXT_CHARACTERS: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) boot: BootId,
    /// Only in a session's first report.
    pub(crate) host_nqn: Option<Nqn>,
    /// 0 from an older plugin.
    pub(crate) processors: u32,
    /// When the node began to check its volumes, by its boot-time clock.
    pub(crate) since_boot_ns: u64,
    /// The last order that the node had received by then.
    pub(crate) echo: u64,
    /// `None`: the same as in the previous report.
    pub(crate) content: Option<Content>,
}

/// The state of a node's volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Content {
    /// Why the report is incomplete, if it is.
    incomplete: Option<Box<str>>,
    /// Sorted by volume. Volumes that are absent are left out.
    volumes: Box<[(VolumeId, CompactEntry)]>,
}

/// A volume that is not, or may not be, absent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Entry {
    /// Connected, or about to be.
    Connected(Usage),
    /// The node could not find out, for this reason.
    Unseen(String),
}

/// An [`Entry`] without spare capacity: kept for all volumes of thousands of nodes, perhaps for days.
#[derive(Debug, Clone, PartialEq, Eq)]
enum CompactEntry {
    Idle,
    Busy,
    /// The holders, one per line.
    InUse(Box<str>),
    UsageUnseen(Box<str>),
    Unseen(Box<str>),
}

impl From<&CompactEntry> for Entry {
    fn from(entry: &CompactEntry) -> Self {
        match entry {
            CompactEntry::Idle => Self::Connected(Usage::Idle),
            CompactEntry::Busy => Self::Connected(Usage::Busy),
            CompactEntry::InUse(by) => {
                Self::Connected(Usage::InUse { by: by.lines().map(str::to_owned).collect() })
            }
            CompactEntry::UsageUnseen(why) => Self::Connected(Usage::Unseen { why: why.to_string() }),
            CompactEntry::Unseen(why) => Self::Unseen(why.to_string()),
        }
    }
}

impl Content {
    /// `None`: the volume is absent.
    pub(crate) fn of(&self, volume: &VolumeId) -> Option<Entry> {
        match self.volumes.binary_search_by(|(id, _)| id.cmp(volume)) {
            Ok(found) => self.volumes.get(found).map(|(_, entry)| entry.into()),
            Err(_) => self.incomplete.as_ref().map(|why| Entry::Unseen(why.to_string())),
        }
    }

    /// Whether the volume has an entry of its own, and is not just one of all those that an incomplete report leaves open.
    pub(crate) fn names(&self, volume: &VolumeId) -> bool {
        self.volumes.binary_search_by(|(id, _)| id.cmp(volume)).is_ok()
    }

    /// An incomplete report ends no connection, so it goes on naming the volumes of the last one. Only those of the
    /// ledger, which bounds their number.
    pub(crate) fn after(self, last: Option<&Self>, state: &State) -> Self {
        let Some((why, last)) = self.incomplete.as_ref().zip(last) else { return self };
        let left_open = last.volumes.iter().filter(|(id, _)| !self.names(id) && state.volume(id).is_some());
        let mut volumes = self.volumes.to_vec();
        volumes.extend(left_open.map(|(id, _)| (id.clone(), CompactEntry::Unseen(why.clone()))));
        volumes.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        Self { volumes: volumes.into_boxed_slice(), ..self }
    }

    /// The volumes that are connected, or about to be.
    pub(crate) fn connected(&self) -> impl Iterator<Item = &VolumeId> {
        self.volumes.iter().filter_map(|(id, entry)| match entry {
            CompactEntry::Idle
            | CompactEntry::Busy
            | CompactEntry::InUse(_)
            | CompactEntry::UsageUnseen(_) => Some(id),
            CompactEntry::Unseen(_) => None,
        })
    }
}

impl Report {
    /// The error goes to the node's log.
    pub(crate) fn parse(message: v1::NodeReport) -> Result<Self, String> {
        let field = |name: &'static str| move |error: IdError| format!("{name} {error}");
        let host_nqn = match message.host_nqn.as_str() {
            "" => None,
            text => Some(Nqn::parse(text).map_err(field("host_nqn"))?),
        };
        Ok(Self {
            boot: BootId::parse(&message.boot_id).map_err(field("boot_id"))?,
            host_nqn,
            processors: message.processors,
            since_boot_ns: message.since_boot_ns,
            echo: message.echo,
            content: if message.unchanged {
                None
            } else {
                Some(content(message.incomplete, message.volumes)?)
            },
        })
    }
}

fn content(incomplete: String, volumes: Vec<v1::VolumeReport>) -> Result<Content, String> {
    if volumes.len() > MAX_VOLUMES {
        return Err(format!("the report has {} volumes; the limit is {MAX_VOLUMES}", volumes.len()));
    }
    let mut entries = Vec::with_capacity(volumes.len());
    for volume in volumes {
        let id = VolumeId::parse(&volume.volume_id).map_err(|error| format!("volume_id {error}"))?;
        entries.extend(entry(volume).map(|entry| (id, entry)));
    }
    entries.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
    if let Some([(id, _), _]) = entries.array_windows().find(|[(one, _), (other, _)]| one == other) {
        return Err(format!("the report has volume {id} twice"));
    }
    let incomplete = (!incomplete.is_empty()).then(|| bounded(incomplete).into_boxed_str());
    Ok(Content { incomplete, volumes: entries.into_boxed_slice() })
}

/// `None`: the volume is absent.
fn entry(volume: v1::VolumeReport) -> Option<CompactEntry> {
    let v1::VolumeReport { connected, busy, held_by, unseen, .. } = volume;
    if connected && !held_by.is_empty() {
        let by: Vec<_> = held_by.into_iter().take(MAX_HOLDERS).map(bounded).collect();
        return Some(CompactEntry::InUse(by.join("\n").into_boxed_str()));
    }
    match (connected, busy, unseen.is_empty()) {
        (_, true, _) => Some(CompactEntry::Busy),
        (true, false, true) => Some(CompactEntry::Idle),
        (true, false, false) => Some(CompactEntry::UsageUnseen(bounded(unseen).into_boxed_str())),
        (false, false, false) => Some(CompactEntry::Unseen(bounded(unseen).into_boxed_str())),
        (false, false, true) => None,
    }
}

/// The text as one line of bounded length.
fn bounded(text: String) -> String {
    let line = text.chars().map(|character| if character.is_control() { ' ' } else { character });
    let mut bounded: String = line.take(MAX_TEXT_CHARACTERS).collect();
    if bounded.len() < text.len() {
        bounded.push('…');
    }
    bounded
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(text: &str) -> VolumeId {
        VolumeId::parse(text).unwrap()
    }

    fn volume(connected: bool, busy: bool, held_by: &[&str], unseen: &str) -> v1::VolumeReport {
        let held_by = held_by.iter().map(|text| (*text).to_owned()).collect();
        v1::VolumeReport { volume_id: "a".to_owned(), connected, busy, held_by, unseen: unseen.to_owned() }
    }

    fn report(volumes: Vec<v1::VolumeReport>) -> v1::NodeReport {
        v1::NodeReport { boot_id: "boot".to_owned(), volumes, ..Default::default() }
    }

    #[test]
    fn each_message_is_parsed_to_its_state() {
        let held = || Entry::Connected(Usage::InUse { by: vec!["x".to_owned()] });
        let rows = [
            (volume(false, false, &[], ""), None),
            // A mount without a connection does not count as one.
            (volume(false, false, &["x"], ""), None),
            (volume(false, false, &[], "why"), Some(Entry::Unseen("why".to_owned()))),
            (volume(false, true, &[], ""), Some(Entry::Connected(Usage::Busy))),
            (volume(false, true, &[], "why"), Some(Entry::Connected(Usage::Busy))),
            (volume(true, false, &[], ""), Some(Entry::Connected(Usage::Idle))),
            (volume(true, true, &[], ""), Some(Entry::Connected(Usage::Busy))),
            (
                volume(true, false, &[], "why"),
                Some(Entry::Connected(Usage::Unseen { why: "why".to_owned() })),
            ),
            (volume(true, false, &["x"], ""), Some(held())),
            (volume(true, false, &["x"], "why"), Some(held())),
            (volume(true, true, &["x"], ""), Some(held())),
        ];
        for (message, expected) in rows {
            let parsed = Report::parse(report(vec![message.clone()])).unwrap();
            assert_eq!(parsed.content.unwrap().of(&id("a")), expected, "{message:?}");
        }
    }

    #[test]
    fn a_volume_missing_from_an_incomplete_report_is_unknown() {
        let mut message = report(vec![volume(true, false, &[], "")]);
        message.incomplete = "no sysfs".to_owned();
        let content = Report::parse(message.clone()).unwrap().content.unwrap();
        assert_eq!(content.of(&id("b")), Some(Entry::Unseen("no sysfs".to_owned())));
        assert_eq!(content.of(&id("a")), Some(Entry::Connected(Usage::Idle)));
        assert_eq!(content.connected().collect::<Vec<_>>(), [&id("a")]);
        message.unchanged = true;
        assert_eq!(Report::parse(message).unwrap().content, None);
    }

    #[test]
    fn a_report_is_bounded() {
        let long = "ä".repeat(MAX_TEXT_CHARACTERS + 1);
        let holders = vec![long.as_str(); MAX_HOLDERS + 1];
        let content = Report::parse(report(vec![volume(true, false, &holders, "")])).unwrap().content;
        let Some(Entry::Connected(Usage::InUse { by })) = content.unwrap().of(&id("a")) else { panic!() };
        assert_eq!((by.len(), by[0].chars().count()), (MAX_HOLDERS, MAX_TEXT_CHARACTERS + 1));
        let content = Report::parse(report(vec![volume(true, false, &["a\nb", "c"], "")])).unwrap().content;
        let Some(Entry::Connected(Usage::InUse { by })) = content.unwrap().of(&id("a")) else { panic!() };
        assert_eq!(by, ["a b", "c"], "each holder is one line");
        for invalid in [
            report(vec![volume(true, false, &[], ""); 2]),
            report(vec![volume(false, false, &[], ""); MAX_VOLUMES + 1]),
            report(vec![v1::VolumeReport { volume_id: "a/b".to_owned(), ..Default::default() }]),
            v1::NodeReport::default(),
        ] {
            Report::parse(invalid).unwrap_err();
        }
    }
}
