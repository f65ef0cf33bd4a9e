//! The ledger's state of volumes as seen from this node. An answer that cannot be parsed is an error, never
//! "unknown".

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use proto::node::v1::{AttachmentPhase, Claim, DescribeVolumesReply, VolumeDescription};
use types::{Generation, IoLimits, VolumeId};

/// A volume's state in the ledger, for this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InLedger {
    /// Not in the ledger, so not a volume of this driver.
    Unknown,
    NotAttached,
    /// Attached to this node, or about to be.
    Attached(Generation),
    /// Being detached from this node.
    Revoking(Generation),
}

/// The state of each requested volume, at some moment after the request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Described {
    pub(crate) states: BTreeMap<VolumeId, InLedger>,
    pub(crate) claims: BTreeMap<VolumeId, Claim>,
    /// In seconds, of the volumes that are trimmed.
    pub(crate) trim_intervals: BTreeMap<VolumeId, NonZeroU32>,
    /// Of each volume that is attached to this node.
    pub(crate) io_limits: BTreeMap<VolumeId, IoLimits>,
}

impl Described {
    /// Adds the answer to a request for `requested`. An answer that does not match the request is an error.
    pub(super) fn add(&mut self, requested: &[VolumeId], reply: DescribeVolumesReply) -> Result<(), String> {
        if reply.volumes.len() != requested.len() {
            return Err(format!(
                "it describes {} volumes instead of {}",
                reply.volumes.len(),
                requested.len()
            ));
        }
        for (volume, described) in requested.iter().zip(reply.volumes) {
            self.states.insert(volume.clone(), state_of(volume, &described)?);
            if described.attachment.is_some() {
                self.io_limits.insert(volume.clone(), IoLimits::from_names(&described.io_limits));
            }
            self.claims.extend(described.claim.map(|claim| (volume.clone(), claim)));
            let interval = NonZeroU32::new(described.trim_interval_seconds);
            self.trim_intervals.extend(interval.map(|seconds| (volume.clone(), seconds)));
        }
        Ok(())
    }
}

fn state_of(volume: &VolumeId, described: &VolumeDescription) -> Result<InLedger, String> {
    if described.volume_id != volume.as_str() {
        return Err(format!("it describes {:?} instead of {volume}", described.volume_id));
    }
    let Some(attachment) = described.attachment else {
        return Ok(if described.known { InLedger::NotAttached } else { InLedger::Unknown });
    };
    let generation = Generation(attachment.generation);
    match attachment.phase() {
        _ if !described.known => Err(format!("{volume} is attached but not in the ledger")),
        AttachmentPhase::Granting | AttachmentPhase::Granted => Ok(InLedger::Attached(generation)),
        AttachmentPhase::Revoking => Ok(InLedger::Revoking(generation)),
        AttachmentPhase::Unspecified => {
            Err(format!("{volume} has the unknown attachment phase {}", attachment.phase))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::node::v1::NodeAttachment;

    fn volume(text: &str) -> VolumeId {
        VolumeId::parse(text).unwrap()
    }

    fn described(id: &str, known: bool, phase: Option<i32>) -> VolumeDescription {
        let attachment = phase.map(|phase| NodeAttachment { generation: 7, phase });
        VolumeDescription { volume_id: id.to_owned(), known, attachment, ..VolumeDescription::default() }
    }

    #[test]
    fn descriptions_are_parsed_or_refused() {
        let rows = [
            (described("a", false, None), Some(InLedger::Unknown)),
            (described("a", true, None), Some(InLedger::NotAttached)),
            (described("a", true, Some(1)), Some(InLedger::Attached(Generation(7)))),
            (described("a", true, Some(2)), Some(InLedger::Attached(Generation(7)))),
            (described("a", true, Some(3)), Some(InLedger::Revoking(Generation(7)))),
            (described("a", true, Some(0)), None),
            (described("a", true, Some(4)), None),
            (described("a", false, Some(2)), None),
            (described("b", true, None), None),
        ];
        for (row, expected) in rows {
            assert_eq!(state_of(&volume("a"), &row).ok(), expected, "{row:?}");
        }
    }

    #[test]
    fn an_answer_must_describe_each_requested_volume() {
        let asked = [volume("a")];
        let mut answer = Described::default();
        let none = DescribeVolumesReply { volumes: Vec::new() };
        assert!(
            answer.add(&asked, none).is_err(),
            "a missing description does not mean that the volume is unknown"
        );
        let described = DescribeVolumesReply { volumes: vec![described("a", true, None)] };
        answer.add(&asked, described).unwrap();
        assert_eq!(answer.states[&volume("a")], InLedger::NotAttached);
    }
}
