//! Damaged, unclean and unusual file systems, with the real tools and the real kernel.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use proto::csi::v1::volume_capability::access_mode::Mode;
use tonic::Code;

use crate::common::refused;
use crate::common::requests::{block, expand, file_system, stage};
use crate::loop_device::{Machine, loop_devices, writer};

/// `O_EXCL`, for open(2).
const EXCLUSIVELY: i32 = 0o200;

/// Runs a tool on the image while it is not connected.
#[track_caller]
fn on_image(machine: &Machine, tool: &str, arguments: &[&str]) {
    assert_eq!(loop_devices(&machine.image), Vec::<String>::new());
    let output = Command::new(tool).args(arguments).arg(&machine.image).output().unwrap();
    assert!(output.status.success(), "{tool}: {}", String::from_utf8_lossy(&output.stderr));
}

/// The options of the topmost mount at `path`.
fn mount_options(path: &Path) -> Vec<String> {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let mut mounts = table.lines().rev().map(|line| line.split(' ').collect::<Vec<_>>());
    let mount = mounts.find(|fields| Path::new(fields[4]) == path).unwrap();
    mount[5].split(',').map(str::to_owned).collect()
}

fn is_mounted(path: &Path) -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    table.lines().any(|line| line.split(' ').nth(4).is_some_and(|mounted| Path::new(mounted) == path))
}

/// A machine whose image is in the state after a crash: copied while it was mounted, just after a write.
async fn after_a_crash(fs_type: &str) -> Machine {
    let mut machine = Machine::start().await;
    if fs_type == "ext4" {
        // Prevents background initialization by the kernel while the image is copied.
        on_image(&machine, "mkfs.ext4", &["-q", "-E", "lazy_itable_init=0,lazy_journal_init=0"]);
    }
    machine.stage(&writer(fs_type)).await.unwrap();
    let file = File::create(machine.staging.join("file")).unwrap();
    file.write_all_at(b"written before the crash", 0).unwrap();
    file.sync_all().unwrap();
    drop(file);
    let copy = machine.image.with_extension("copy");
    let copied = Command::new("cp").arg("--sparse=always").arg(&machine.image).arg(&copy).status();
    assert!(copied.unwrap().success());
    machine.unstage().await.unwrap();
    fs::rename(copy, &machine.image).unwrap();
    machine
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_file_system_is_recovered_after_a_crash() {
    for fs_type in ["ext4", "xfs"] {
        let mut machine = after_a_crash(fs_type).await;
        machine.stage(&writer(fs_type)).await.unwrap();
        let text = fs::read_to_string(machine.staging.join("file")).unwrap();
        assert_eq!(text, "written before the crash", "{fs_type}");
        machine.unstage().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_read_only_mount_has_the_recovered_files() {
    for fs_type in ["ext4", "xfs"] {
        let mut machine = after_a_crash(fs_type).await;
        machine.stage(&file_system(fs_type, &[], Mode::SingleNodeReaderOnly)).await.unwrap();
        let text = fs::read_to_string(machine.staging.join("file")).unwrap();
        assert_eq!(text, "written before the crash", "{fs_type}");
        assert_eq!(mount_options(&machine.staging)[0], "ro");
        machine.unstage().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn an_ext4_with_logged_errors_is_checked_before_it_is_mounted() {
    let mut machine = Machine::start().await;
    machine.stage(&writer("ext4")).await.unwrap();
    machine.unstage().await.unwrap();
    // A logged error and a wrong count, which `e2fsck -p` repairs.
    on_image(&machine, "debugfs", &["-w", "-R", "set_super_value free_inodes_count 3"]);
    on_image(&machine, "debugfs", &["-w", "-R", "set_super_value state 2"]);
    machine.stage(&writer("ext4")).await.unwrap();
    machine.unstage().await.unwrap();
    on_image(&machine, "e2fsck", &["-n", "-f"]);

    // `e2fsck -p` does not repair a missing root directory.
    on_image(&machine, "debugfs", &["-w", "-R", "clri <2>"]);
    on_image(&machine, "debugfs", &["-w", "-R", "set_super_value state 2"]);
    let words = ["errors that must be repaired manually", "repair it by hand with e2fsck", "not formatted"];
    refused(machine.stage(&writer("ext4")).await, Code::FailedPrecondition, &words);
    assert_eq!(
        loop_devices(&machine.image),
        Vec::<String>::new(),
        "the volume is connected after a failed stage"
    );
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_damaged_xfs_needs_xfs_repair() {
    let mut machine = Machine::start().await;
    machine.stage(&writer("xfs")).await.unwrap();
    machine.unstage().await.unwrap();
    // The headers of the first allocation group, after the superblock.
    let image = File::options().write(true).open(&machine.image).unwrap();
    image.write_all_at(&[0; 3 * 4096], 4096).unwrap();
    let words = ["cannot be mounted as it is", "repair it by hand with xfs_repair", "not formatted"];
    refused(machine.stage(&writer("xfs")).await, Code::FailedPrecondition, &words);
    assert_eq!(loop_devices(&machine.image), Vec::<String>::new());
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_device_claimed_by_a_tool_is_not_inspected() {
    let mut machine = Machine::start().await;
    machine.stage(&block(Mode::SingleNodeWriter)).await.unwrap();
    // As a formatting tool does that still runs after its plugin was killed.
    let device = loop_devices(&machine.image).remove(0);
    let tool = OpenOptions::new().read(true).write(true).custom_flags(EXCLUSIVELY).open(&device).unwrap();
    refused(machine.stage(&writer("ext4")).await, Code::Unavailable, &["in exclusive use", "try again"]);
    assert_eq!(loop_devices(&machine.image).len(), 1, "it was disconnected while it was in use");
    drop(tool);
    machine.stage(&writer("ext4")).await.unwrap();
    machine.unstage().await.unwrap();
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn staging_again_keeps_a_mount_in_use() {
    let mut machine = Machine::start().await;
    machine.stage(&writer("ext4")).await.unwrap();
    let open = File::create(machine.staging.join("open")).unwrap();
    machine.stage(&writer("ext4")).await.unwrap();
    machine.publish(&writer("ext4"), false).await.unwrap();
    machine.publish(&writer("ext4"), false).await.unwrap();
    drop(open);
    machine.unpublish().await.unwrap();
    machine.unstage().await.unwrap();
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_read_only_target_keeps_the_flags_of_its_mount() {
    let mut machine = Machine::start().await;
    let capability = file_system("ext4", &["nosuid", "nodev", "noatime"], Mode::SingleNodeWriter);
    machine.stage(&capability).await.unwrap();
    // The publish request has none of these flags.
    machine.publish(&file_system("ext4", &[], Mode::SingleNodeWriter), true).await.unwrap();
    let options = mount_options(&machine.target);
    for flag in ["ro", "nosuid", "nodev", "noatime"] {
        assert!(options.iter().any(|option| option == flag), "{flag} is not in {options:?}");
    }
    assert_eq!(mount_options(&machine.staging)[0], "rw");
    machine.unpublish().await.unwrap();

    // Programs can be run from a volume unless the capability has noexec.
    machine.publish(&capability, false).await.unwrap();
    let program = machine.target.join("true");
    fs::copy("/bin/true", &program).unwrap();
    assert!(runs(&program));
    machine.unpublish().await.unwrap();
    machine.unstage().await.unwrap();
}

/// Whether the program can be run. Retries while a process that another test has just forked still has it
/// open for writing.
fn runs(program: &Path) -> bool {
    let until = std::time::Instant::now() + crate::common::PATIENCE;
    loop {
        match Command::new(program).status() {
            Ok(status) => return status.success(),
            Err(error) if error.kind() == std::io::ErrorKind::ExecutableFileBusy => {
                assert!(std::time::Instant::now() < until, "{error}");
                std::thread::yield_now();
            }
            Err(_) => return false,
        }
    }
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_bind_mounted_device_node_is_accepted_or_replaced() {
    let mut machine = Machine::start().await;
    let rwx = block(Mode::MultiNodeMultiWriter);
    machine.stage(&rwx).await.unwrap();
    // Other drivers publish by mounting a device node over a file.
    let target = machine.target.clone();
    let bind = |node: &Path| {
        File::create(&target).unwrap();
        let bound = Command::new("mount").arg("--bind").arg(node).arg(&target).status();
        assert!(bound.unwrap().success());
    };
    bind(Path::new(&loop_devices(&machine.image)[0]));
    machine.publish(&rwx, false).await.unwrap();
    assert!(is_mounted(&target), "the existing target must be kept");
    machine.unpublish().await.unwrap();
    assert!(!target.exists());

    // A node with a number that no device has.
    let dead = PathBuf::from(format!("/dev/rds-csi-test-{}", std::process::id()));
    assert!(Command::new("mknod").arg(&dead).args(["b", "250", "77"]).status().unwrap().success());
    bind(&dead);
    fs::remove_file(&dead).unwrap();
    machine.publish(&rwx, false).await.unwrap();
    let device = fs::metadata(&loop_devices(&machine.image)[0]).unwrap();
    assert_eq!(fs::metadata(&target).unwrap().rdev(), device.rdev());
    machine.unpublish().await.unwrap();
    machine.unstage().await.unwrap();
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_file_system_on_a_shrunken_device_is_not_changed() {
    let mut machine = Machine::start().await;
    machine.stage(&writer("xfs")).await.unwrap();
    machine.publish(&writer("xfs"), false).await.unwrap();
    let image = File::options().write(true).open(&machine.image).unwrap();
    let size_bytes = image.metadata().unwrap().len();
    image.set_len(size_bytes - (64 << 20)).unwrap();
    let answer = machine.node.client.node_expand_volume(expand(&machine.target, 0)).await;
    refused(answer, Code::FailedPrecondition, &["has shrunk", "backup"]);
    image.set_len(size_bytes).unwrap();
    machine.unpublish().await.unwrap();
    machine.unstage().await.unwrap();
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn an_unknown_mount_option_is_not_reported_as_damage() {
    let mut machine = Machine::start().await;
    // Both are options of ext4. The kernel refuses the combination in the same way as an unknown option.
    let capability = file_system("ext4", &["data=journal", "delalloc"], Mode::SingleNodeWriter);
    let answer = machine.stage(&capability).await;
    let message = answer.as_ref().unwrap_err().message().to_owned();
    refused(
        answer,
        Code::FailedPrecondition,
        &["data=journal,delalloc", "dmesg", "mountOptions", "not formatted"],
    );
    assert!(!message.contains("e2fsck") && !message.contains("repair"), "{message}");
    assert_eq!(
        loop_devices(&machine.image),
        Vec::<String>::new(),
        "the volume is connected after a failed stage"
    );
    machine.stage(&writer("ext4")).await.unwrap();
    machine.unstage().await.unwrap();
}

fn sector_bytes(machine: &Machine) -> String {
    let device = loop_devices(&machine.image).remove(0);
    let output = Command::new("blockdev").arg("--getss").arg(device).output().unwrap();
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn the_smallest_ext4_has_a_journal_with_the_sectors_of_a_linux_server() {
    let request = proto::csi::v1::CreateVolumeRequest {
        name: "small".to_owned(),
        capacity_range: Some(proto::csi::v1::CapacityRange { required_bytes: 1, limit_bytes: 0 }),
        volume_capabilities: vec![writer("ext4")],
        ..Default::default()
    };
    let defaults = csi::parse::ClassDefaults {
        volume_path: types::AppliancePath::parse("/pool").unwrap(),
        nvme_address: types::HostAddress::parse("192.0.2.1").unwrap(),
        nvme_port: 4420,
        allowed_nvme_addresses: Vec::new(),
    };
    let size = csi::parse::CreateVolume::parse(&request, &defaults).unwrap().size.required;
    let mut machine = Machine::start().await;
    File::options().write(true).open(&machine.image).unwrap().set_len(size.bytes()).unwrap();
    machine.stage(&writer("ext4")).await.unwrap();
    assert_eq!(sector_bytes(&machine), "4096");
    machine.unstage().await.unwrap();
    let superblock = Command::new("dumpe2fs").arg("-h").arg(&machine.image).output().unwrap().stdout;
    assert!(String::from_utf8_lossy(&superblock).contains("has_journal"), "none in {size} bytes");
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_file_system_with_small_sectors_is_still_mounted() {
    for (fs_type, options) in [("ext4", ["-q", "-b", "1024"]), ("xfs", ["-q", "-s", "size=512"])] {
        let mut machine = Machine::start().await;
        on_image(&machine, &format!("mkfs.{fs_type}"), &options);
        machine.stage(&writer(fs_type)).await.unwrap();
        assert_eq!(sector_bytes(&machine), "512", "{fs_type}");
        machine.unstage().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_copy_of_an_xfs_is_mounted_beside_its_source_although_its_context_does_not_say_so() {
    let (mut source, mut copy) = (Machine::start().await, Machine::start().await);
    on_image(&source, "mkfs.xfs", &["-q"]);
    let copied = Command::new("cp").arg("--sparse=always").arg(&source.image).arg(&copy.image).status();
    assert!(copied.unwrap().success());
    source.stage(&writer("xfs")).await.unwrap();
    copy.stage(&writer("xfs")).await.unwrap();
    copy.unstage().await.unwrap();
    source.unstage().await.unwrap();

    let words = ["it has xfs, but ext4 was requested", "Retain", "create it again with fsType xfs"];
    refused(copy.stage(&writer("ext4")).await, Code::FailedPrecondition, &words);
    let mut request = stage(&copy.staging, writer("ext4"));
    request.volume_context.insert("isCopy".to_owned(), "true".to_owned());
    let words = ["create the claim again with a class that has xfs"];
    refused(copy.node.client.node_stage_volume(request).await, Code::FailedPrecondition, &words);
}
