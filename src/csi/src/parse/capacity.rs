//! Requested sizes: CSI 1.12, "CapacityRange".

use proto::csi::v1::CapacityRange;
use types::{ByteSize, FsType};

use super::{Access, Capability, RequestError};

/// The size of a volume if the request has none.
pub const DEFAULT_VOLUME_BYTES: u64 = 1 << 30;

/// The alignment of partition tools. A smaller size probably lacks its unit.
const MIN_BLOCK_BYTES: u64 = 1 << 20;
/// mkfs.ext4 1.47.0 creates smaller file systems without a journal, even with sectors of 512 bytes.
const MIN_EXT4_BYTES: u64 = 2 << 20;
/// The same with sectors of 4,096 bytes, as a Linux server has them: a journal takes 2,048 blocks.
const PREFERRED_EXT4_BYTES: u64 = 8 << 20;
/// mkfs.xfs refuses smaller sizes since 5.19.
const MIN_XFS_BYTES: u64 = 300 << 20;

/// The smallest useful size of a volume, and its type for messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MinSize {
    bytes: u64,
    /// A new, empty volume gets at least this size, unless the request's limit is lower.
    preferred_bytes: u64,
    volume_type: &'static str,
}

impl MinSize {
    /// For a volume with all these capabilities.
    pub(super) fn of(capabilities: &[Capability], fs_type: FsType) -> Self {
        let is_mounted =
            capabilities.iter().any(|capability| matches!(capability.access, Access::Mount { .. }));
        let (bytes, preferred_bytes, volume_type) = match fs_type {
            _ if !is_mounted => (MIN_BLOCK_BYTES, MIN_BLOCK_BYTES, "a block volume"),
            FsType::Ext4 => (MIN_EXT4_BYTES, PREFERRED_EXT4_BYTES, "an ext4 file system"),
            FsType::Xfs => (MIN_XFS_BYTES, MIN_XFS_BYTES, "an XFS file system"),
        };
        Self { bytes, preferred_bytes, volume_type }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SizeRange {
    /// The smallest size, rounded up to a valid one. Not above the limit.
    pub required: ByteSize,
    /// As in the request.
    pub limit_bytes: Option<u64>,
}

impl SizeRange {
    /// For a new volume: the requested size, or else [`DEFAULT_VOLUME_BYTES`] or a lower limit; at least
    /// `min`.
    pub(super) fn to_create(
        field: &str,
        range: Option<&CapacityRange>,
        min: MinSize,
    ) -> Result<Self, RequestError> {
        let (required_bytes, limit_bytes) = bounds(field, range)?;
        if let Some(limit) = limit_bytes.filter(|limit| *limit < min.bytes) {
            let problem =
                format!("{} needs at least {} bytes, but the limit is {limit}", min.volume_type, min.bytes);
            return Err(RequestError::OutOfRange { field: field.to_owned(), problem });
        }
        let requested = required_bytes.unwrap_or_else(|| {
            let largest = limit_bytes.map_or(u64::MAX, |limit| limit / ByteSize::GRANULE * ByteSize::GRANULE);
            DEFAULT_VOLUME_BYTES.min(largest)
        });
        Self::rounded(field, requested.max(min.bytes), limit_bytes)
    }

    /// Raises the size to the preferred minimum, if the limit allows that.
    pub(super) fn preferred(self, min: MinSize) -> Self {
        let fits = |size: &ByteSize| self.limit_bytes.is_none_or(|limit| size.bytes() <= limit);
        let preferred = ByteSize::at_least(min.preferred_bytes).filter(fits);
        Self { required: preferred.map_or(self.required, |size| size.max(self.required)), ..self }
    }

    /// For an expansion: the range is required.
    pub(super) fn to_expand(field: &str, range: Option<&CapacityRange>) -> Result<Self, RequestError> {
        match bounds(field, range)? {
            (None, None) => Err(RequestError::required(field)),
            (required_bytes, limit_bytes) => Self::rounded(field, required_bytes.unwrap_or(1), limit_bytes),
        }
    }

    fn rounded(field: &str, bytes: u64, limit_bytes: Option<u64>) -> Result<Self, RequestError> {
        let out_of_range = |problem| RequestError::OutOfRange { field: field.to_owned(), problem };
        let required = ByteSize::at_least(bytes).ok_or_else(|| {
            out_of_range(format!("{bytes} bytes exceed the largest size, {}", ByteSize::MAX))
        })?;
        match limit_bytes {
            Some(limit) if limit < required.bytes() => Err(out_of_range(format!(
                "sizes are multiples of {} bytes, and there is none from {bytes} to {limit}",
                ByteSize::GRANULE
            ))),
            Some(_) | None => Ok(Self { required, limit_bytes }),
        }
    }
}

/// The required size and the limit. In CSI 0 means that there is none.
fn bounds(field: &str, range: Option<&CapacityRange>) -> Result<(Option<u64>, Option<u64>), RequestError> {
    let Some(range) = range else { return Ok((None, None)) };
    let end = |name: &str, bytes: i64| {
        u64::try_from(bytes)
            .map(|bytes| (bytes > 0).then_some(bytes))
            .map_err(|_| RequestError::invalid(format!("{field}.{name}"), "must not be negative"))
    };
    let (required, limit) =
        (end("required_bytes", range.required_bytes)?, end("limit_bytes", range.limit_bytes)?);
    match (required, limit) {
        (Some(required), Some(limit)) if limit < required => {
            Err(RequestError::invalid(format!("{field}.limit_bytes"), "must not be less than required_bytes"))
        }
        (required, limit) => Ok((required, limit)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn range(required_bytes: i64, limit_bytes: i64) -> Option<CapacityRange> {
        Some(CapacityRange { required_bytes, limit_bytes })
    }

    const BLOCK: MinSize =
        MinSize { bytes: MIN_BLOCK_BYTES, preferred_bytes: MIN_BLOCK_BYTES, volume_type: "a block volume" };
    const MIB: i64 = 1 << 20;

    fn create(range: Option<CapacityRange>) -> Result<(u64, Option<u64>), RequestError> {
        create_with_min(BLOCK, range)
    }

    fn create_with_min(
        min: MinSize,
        range: Option<CapacityRange>,
    ) -> Result<(u64, Option<u64>), RequestError> {
        SizeRange::to_create("r", range.as_ref(), min).map(|size| (size.required.bytes(), size.limit_bytes))
    }

    #[test]
    fn the_smallest_size_depends_on_the_type_of_the_volume() {
        let mount = |fs_type| Capability {
            access_mode: types::AccessMode::SingleNodeWriter,
            access: Access::Mount { fs_type, flags: Vec::new() },
        };
        let block = Capability { access: Access::Block, ..mount(None) };
        let rows = [
            (vec![block.clone()], FsType::Xfs, MIB, "a block volume"),
            (vec![mount(None)], FsType::Ext4, 2 * MIB, "an ext4 file system"),
            (vec![mount(None)], FsType::Xfs, 300 * MIB, "an XFS file system"),
            (vec![block, mount(None)], FsType::Xfs, 300 * MIB, "an XFS file system"),
        ];
        for (capabilities, fs_type, bytes, volume_type) in rows {
            let min = MinSize::of(&capabilities, fs_type);
            let create = |required, limit| create_with_min(min, range(required, limit));
            assert_eq!(create(5, 0), Ok((bytes as u64, None)), "a size without its unit");
            assert_eq!(create(5, bytes), Ok((bytes as u64, Some(bytes as u64))));
            assert_eq!(create(bytes + 4096, 0), Ok((bytes as u64 + 4096, None)));
            let Err(RequestError::OutOfRange { problem, .. }) = create(5, bytes - 1) else {
                panic!("{volume_type}")
            };
            assert!(problem.starts_with(volume_type) && problem.contains(&bytes.to_string()), "{problem}");
        }
    }

    #[test]
    fn a_new_volume_has_the_requested_size() {
        assert_eq!(create(None), Ok((DEFAULT_VOLUME_BYTES, None)));
        assert_eq!(create(range(0, 0)), Ok((DEFAULT_VOLUME_BYTES, None)));
        assert_eq!(create(range(53_687_091_200, 53_687_091_200)), Ok((53_687_091_200, Some(53_687_091_200))));
        assert_eq!(create(range(1_649_267_441_664, 0)), Ok((1_649_267_441_664, None)));
        assert_eq!(create(range(MIB + 1, MIB + 4096)), Ok((1_052_672, Some(1_052_672))));
        assert_eq!(create(range(0, 1 << 40)), Ok((DEFAULT_VOLUME_BYTES, Some(1 << 40))));
        assert_eq!(create(range(0, 2 * MIB + 10)), Ok((2 << 20, Some((2 << 20) + 10))));
    }

    #[test]
    fn an_impossible_range_is_refused() {
        let invalid = |range, field: &str| {
            std::assert_matches!(create(range), Err(RequestError::Invalid { field: found, .. }) if found == field);
        };
        invalid(range(-1, 0), "r.required_bytes");
        invalid(range(0, -1), "r.limit_bytes");
        invalid(range(8192, 4096), "r.limit_bytes");
        for range in
            [range(MIB + 1, MIB + 4095), range(0, 4095), range(i64::MAX, 0), range(i64::MAX, i64::MAX)]
        {
            assert!(matches!(create(range), Err(RequestError::OutOfRange { .. })), "{range:?}");
        }
    }

    #[test]
    fn an_expansion_requires_a_size() {
        let expand = |range: Option<CapacityRange>| SizeRange::to_expand("r", range.as_ref());
        assert_eq!(expand(None), Err(RequestError::required("r")));
        assert_eq!(expand(range(0, 0)), Err(RequestError::required("r")));
        assert_eq!(expand(range(5000, 0)).unwrap().required.bytes(), 8192);
        assert_eq!(expand(range(0, 5000)).unwrap().required.bytes(), 4096);
    }

    proptest! {
        #[test]
        fn every_accepted_size_is_within_its_range(required in any::<i64>(), limit in any::<i64>()) {
            if let Ok((size, found_limit)) = create(range(required, limit)) {
                prop_assert!(required >= 0 && limit >= 0);
                prop_assert!(size % 4096 == 0 && size > 0 && size >= required as u64);
                prop_assert!(limit == 0 || (size <= limit as u64 && found_limit == Some(limit as u64)));
            }
        }
    }
}
