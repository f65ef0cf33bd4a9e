# The parameters of a StorageClass that the driver accepts. tests/deploy/parameters.rs compares the chart's verdicts with the driver's.

# Whole numbers, from the first to the second.
numbers:
  nvmePort: [1, 65535]
  ctrlLossTmo: [-1, 86400]
  fastIoFailTmo: [-1, 86400]
  reconnectDelay: [1, 3600]
  keepAliveTmo: [0, 3600]
  nrIoQueues: [1, 128]
  migrationTimeoutSeconds: [30, 86400]
  trimIntervalSeconds: [0, 31536000]
  trashSeconds: [0, 31536000]

# "unlimited", or a number with one of the units: the least, the most, and both for people.
rates:
  readIops: [10, 10000000, 10 to 10M]
  writeIops: [10, 10000000, 10 to 10M]
  readBytesPerSecond: [65536, 107374182400, 64Ki to 100Gi]
  writeBytesPerSecond: [65536, 107374182400, 64Ki to 100Gi]
# Those with several letters may have any case.
units: {"": 1, k: 1e3, M: 1e6, G: 1e9, T: 1e12, kb: 1e3, mb: 1e6, gb: 1e9, tb: 1e12,
  ki: 1024, mi: 1048576, gi: 1073741824, ti: 1099511627776, kib: 1024, mib: 1048576, gib: 1073741824, tib: 1099511627776}

words:
  fsType: [ext4, xfs, ""]
  sameVmCheck: ["true", "false"]
  preallocated: ["true", "false"]

# templates/_classes.tpl has their rules.
others: [volumePath, nvmeAddress, mkfsOptions, pools, poolSelector]

# The class in the README of the Go driver has these. The pool's values decide in their place.
ignored: [rdsAddress, sshPort, nqnPrefix]

# What each option in mkfsOptions takes: no value, a number, or names from a list.
mkfs:
  ext4:
    -b: a number
    -C: a number
    -D: no value
    -E: discard lazy_itable_init lazy_journal_init mmp_update_interval nodiscard num_backup_sb orphan_file_size
      packed_meta_blocks quotatype resize root_owner stride stripe_width
    -g: a number
    -G: a number
    -i: a number
    -I: a number
    -J: fast_commit_size size
    -m: a number
    -N: a number
    -O: 64bit bigalloc dir_index dir_nlink ea_inode encrypt ext_attr extent extra_isize fast_commit filetype flex_bg has_journal
      huge_file inline_data large_dir large_file meta_bg metadata_csum metadata_csum_seed mmp orphan_file project quota
      resize_inode sparse_super sparse_super2 stable_inodes uninit_bg verity
    -T: big default huge largefile largefile4 news small
  xfs:
    -b: size
    -d: agcount agsize cowextsize extszinherit noalign su sunit sw swidth
    -i: maxpct nrext64 perblock size sparse
    -K: no value
    -l: size su sunit
    -m: bigtime finobt inobtcount reflink rmapbt
    -n: size version
    -s: size
