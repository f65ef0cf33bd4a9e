//! The way to a server of a mirrored pair. The first one is a single server that hands its disk to DRBD. The second one formats
//! its disk with the pool's UUID, by which it knows the disk from then on.

pub(super) mod disk;
pub(super) mod invitation;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use appliance::pair::Note;
use clap::Args;
use storage_server::pair::{self, PairConfig, PairFiles};
use storage_server::{Pool, ServerConfig};
use types::Side;
use uuid::Uuid;

use super::disk::{Disk, MIN_BYTES};
use super::step::Step;
use super::system::{self, tool};
use super::values::Login;
use super::{Plan, activation, network};
use crate::instance::Instance;
use crate::setup::disk::fstab::{self, FSTAB};
use crate::setup::uninstall::mount_users;
use disk::{accept_disk, has_pool, leave_room_for_metadata, place_metadata, prepare_to_join};
use invitation::Invitation;

/// DRBD's usual port belongs to the usual port of NVMe/TCP, and each further pool has the next one.
const LINK_PORT_OFFSET: u16 = 7789 - 4420;
pub(super) const UDEV_RULE: (&str, &str) = (
    "/etc/udev/rules.d/69-rds-csi-pair.rules",
    include_str!("../../../../../deploy/server/69-rds-csi-pair.rules"),
);
const INVITATION: &str = "invitation";

#[derive(Debug, Args)]
pub(super) struct PairArguments {
    /// Experimental: mirror the pool to the server with this address on the mirror link. The pool may be in use; I/O pauses for seconds
    #[arg(long, value_name = "ADDRESS", requires = "floating_address")]
    pair_with: Option<IpAddr>,
    /// With --pair-with: the address for nodes and controllers, which moves with the primary
    #[arg(long, value_name = "ADDRESS", requires = "pair_with")]
    floating_address: Option<Ipv4Addr>,
    /// With --pair-with: this machine's address on the mirror link [default: that of --address]
    #[arg(long, value_name = "ADDRESS", requires = "pair_with")]
    link_address: Option<IpAddr>,
    /// Become the other server of a pair, with the invitation that --pair-with has written; - for standard input
    #[arg(long, value_name = "FILE", conflicts_with = "pair_with")]
    pub(super) join: Option<PathBuf>,
}

/// This machine, and the pool that is set up.
pub(super) struct Here<'a> {
    pub(super) instance: &'a Instance,
    pub(super) config: &'a ServerConfig,
    pub(super) disk: &'a Path,
    /// What a LUKS header will take of the disk.
    pub(super) header_bytes: u64,
    pub(super) is_encrypted: bool,
    pub(super) login: &'a Login,
}

pub(super) enum PairStep {
    /// With whether the other server's kernel can authenticate nodes, if that is known.
    CheckKernel(Option<bool>),
    Invite(Box<Invitation>),
    RefuseTakenAddress(PairConfig),
    /// The first copy reads all of the disk, and DRBD gives up a disk at its first error.
    Read(Disk),
    RefuseUsers,
    /// Removes DRBD's metadata, which must not outlive the content of the disk.
    Forget(Instance),
    Keep(&'static str, Vec<u8>),
    Settings(PathBuf, PairConfig),
    RemoveFromFstab,
    Start(Instance),
}

impl PairArguments {
    pub(super) fn is_wanted(&self, config: &ServerConfig) -> bool {
        self.pair_with.is_some() || self.is_paired(config)
    }

    /// Whether the disk is not, or no longer, that of a single server.
    pub(super) fn is_paired(&self, config: &ServerConfig) -> bool {
        self.join.is_some() || config.pair.is_some()
    }

    pub(super) fn invitation(&self) -> Result<Option<(Invitation, Login)>> {
        self.join.as_deref().map(Invitation::read).transpose()
    }

    /// Has to be last, because it looks at the other steps. After --join, returns the floating address and the other server.
    pub(super) async fn examine(
        &self,
        plan: &mut Plan,
        here: &Here<'_>,
        invitation: Option<(Invitation, Login)>,
    ) -> Result<Option<(Ipv4Addr, Login)>> {
        let mut disk = Disk::open(here.disk).with_context(|| format!("--disk {}", here.disk.display()))?;
        disk.size_bytes = disk.size_bytes.saturating_sub(here.header_bytes);
        let files = PairFiles::of(here.config);
        // Only the disk that the pair has already gets this far with a cache.
        let (mut joined, cache) = (None, pair::volatile_cache(&disk.path));
        if let Some((invitation, other)) = invitation {
            let steps = join(here, disk, &invitation, &mut plan.warnings).await?;
            plan.steps.extend(steps);
            joined = Some((invitation.floating_address, other));
        } else if let Some(known) = &here.config.pair {
            self.check_same(known, here)?;
            ensure!(
                has_pool(&disk, known)?,
                "--disk {disk}: is not this pair's disk; for a new one, add --join"
            );
            let (secret, has_metadata) = (files.secret()?, files.kept(pair::METADATA_ON_DISK).exists());
            plan.steps.extend(
                self.pair_with
                    .map(|_| invite(here, &disk, has_metadata, known, secret))
                    .transpose()?
                    .flatten(),
            );
        } else if let Some((peer, floating)) = self.pair_with.zip(self.floating_address) {
            self.found(plan, here, &disk, peer, floating)?;
        }
        let places_metadata =
            |step: &Step| matches!(step, Step::Pair(PairStep::Keep(pair::METADATA_ON_DISK, _)));
        if files.kept(pair::METADATA_ON_DISK).exists() || plan.steps.iter().any(places_metadata) {
            plan.steps.splice(0..0, super::software::file(UDEV_RULE.0, UDEV_RULE.1.into(), 0o644)?);
        }
        if let Some(why) = cache {
            plan.warnings.push(format!("{why}; {}", pair::CACHE_REMEDY));
        }
        if here.config.pair.is_some() && files.note()?.is_none() {
            plan.steps.push(keep_note(&Note::default())?);
        }
        if self.pair_with.is_some() {
            plan.warnings.push(format!(
                "the pool has one copy until the other server has joined: run `setup --join` there with {}, which is secret",
                files.kept(INVITATION).display()
            ));
        }
        let is_listed = fstab::read()?.iter().any(|entry| entry.target == here.config.directory);
        if is_listed || plan.steps.iter().any(|step| matches!(step, Step::AddToFstab(_))) {
            plan.steps.push(Step::Pair(PairStep::RemoveFromFstab));
        }
        let only_invites = |step: &Step| {
            matches!(step, Step::Pair(PairStep::Invite(_)) | Step::Authorize(..) | Step::Luks(_))
        };
        if !plan.steps.iter().all(only_invites)
            || !super::software::is_running(&here.instance.pair_unit())
            || !activation::is_done(here.instance, here.config)
        {
            plan.steps.push(Step::Pair(PairStep::Start(here.instance.clone())));
        }
        Ok(joined)
    }

    fn check_same(&self, known: &PairConfig, here: &Here<'_>) -> Result<()> {
        let is_same = self.pair_with.is_none_or(|peer| peer == known.peer.ip())
            && self.link_address.is_none_or(|link| link == known.link.ip())
            && self.floating_address.is_none_or(|floating| floating == known.floating_address);
        ensure!(
            is_same,
            "--pair-with: {} has other addresses for this pair",
            here.instance.settings().display()
        );
        Ok(())
    }

    /// This machine's address on the mirror link, if it fits the other two.
    fn own_address(&self, here: &Here<'_>, peer: IpAddr, floating: Ipv4Addr) -> Result<IpAddr> {
        let remedy = "--link-address: name this machine's IP address on the mirror link";
        let own = self.link_address.or_else(|| here.login.address.parse().ok()).context(remedy)?;
        let flags = ["--link-address", "--pair-with", "--floating-address"];
        let mistakes = PairConfig::mistakes_in_addresses(own, peer, floating, flags);
        ensure!(mistakes.is_empty(), "{}", mistakes.join("; "));
        ensure!(network::is_own(own), "{remedy}; it does not have {own}");
        Ok(own)
    }

    fn found(
        &self,
        plan: &mut Plan,
        here: &Here<'_>,
        disk: &Disk,
        peer: IpAddr,
        floating: Ipv4Addr,
    ) -> Result<()> {
        let interface = network::interface_for(floating).context("--floating-address")?;
        let own = self.own_address(here, peer, floating)?;
        if self.link_address.is_none() {
            plan.warnings.push("the mirror link is not encrypted, and shares the cluster's network; --link-address selects another one".to_owned());
        }
        let accepted = accept_disk(disk)?;
        let formatted = leave_room_for_metadata(&mut plan.steps);
        let file_system = match formatted {
            Some(uuid) => uuid,
            None => pair::file_system_on(&disk.path)?
                .with_context(|| format!("--disk {disk}: a pair needs XFS"))?,
        };
        let is_pool = Pool::exists(here.config)?;
        ensure!(
            !is_pool || tool("mountpoint", &["-q"]).with(&here.config.directory).succeeds(),
            "--pair-with: the pool shares its file system with other files, and only a whole disk can be mirrored"
        );
        // The first server of a new pair serves without a ledger, so it must not be what is left of an old one.
        let is_unknown = if is_pool {
            !Pool::open(here.config.clone()).and_then(|pool| pool.is_current()).unwrap_or(false)
        } else {
            formatted.is_none() && plan.steps.iter().any(|step| matches!(step, Step::Mount(_)))
        };
        ensure!(
            !is_unknown,
            "--pair-with: this machine has not served the pool on {disk}, which may be an older copy. If it is that of a pair, use --join; otherwise run setup without --pair-with first, and let the controllers log in"
        );
        let port = here.config.listen.port().wrapping_add(LINK_PORT_OFFSET);
        let config = checked(
            here,
            PairConfig {
                id: Uuid::new_v4().as_fields().0,
                side: Side::First,
                disk: by_uuid(&file_system.to_string()),
                file_system: file_system.to_string(),
                link: SocketAddr::new(own, port),
                peer: SocketAddr::new(peer, port),
                floating_address: floating,
                interface,
                resync_mib_per_second: PairConfig::default_resync(),
                verify_every_days: PairConfig::default_verify(),
            },
        )?;
        if is_pool && !network::is_own(floating.into()) {
            plan.warnings.push(format!(
                "the existing volumes do not use {floating}, and their I/O would wait after a change of the primary; docs/pair.md \
                 says how to move them, or how to make the present address the floating one"));
        }
        if network::is_own(floating.into())
            && super::settings::other_pools(&mut Plan::default(), &here.instance.settings())
                .iter()
                .any(|(_, other)| other.pair.is_none())
        {
            plan.warnings.push(format!(
                "{floating} will move with this pair; the machine's other pools must not use that address"
            ));
        }
        // Before the disk is touched.
        let checks =
            [PairStep::CheckKernel(None), PairStep::RefuseTakenAddress(config.clone())].map(Step::Pair);
        let at =
            plan.steps.iter().position(|step| matches!(step, Step::Format(..))).unwrap_or(plan.steps.len());
        plan.steps.splice(at..at, checks);
        if is_pool {
            // Now, and again after the hours that the reading may take.
            mount_users::refuse(&here.config.directory).context("--pair-with")?;
            plan.steps.extend([PairStep::Read(disk.clone()), PairStep::RefuseUsers].map(Step::Pair));
        }
        let pool_bytes = if formatted.is_some() { MIN_BYTES } else { pair::file_system_bytes(&disk.path)? };
        let on_disk = place_metadata(here, disk, pool_bytes, &mut plan.warnings)?;
        let (secret, has_metadata) = (PairFiles::new_secret(), on_disk.is_some());
        plan.steps.extend([Step::Pair(PairStep::Forget(here.instance.clone()))].into_iter().chain(on_disk));
        plan.steps.extend([
            accepted,
            Step::Pair(PairStep::Keep("secret", secret.clone().into())),
            keep_note(&Note::of_founder(config.id, config.side))?,
        ]);
        plan.steps.extend(invite(here, disk, has_metadata, &config, secret)?);
        plan.steps.push(Step::Pair(PairStep::Settings(here.instance.settings(), config)));
        Ok(())
    }
}

fn by_uuid(file_system: &str) -> PathBuf {
    Path::new("/dev/disk/by-uuid").join(file_system)
}

fn keep_note(note: &Note) -> Result<Step> {
    Ok(Step::Pair(PairStep::Keep(pair::NOTE, serde_json::to_vec(note)?)))
}

fn checked(here: &Here<'_>, pair: PairConfig) -> Result<PairConfig> {
    let mistakes = ServerConfig { pair: Some(pair.clone()), ..here.config.clone() }.mistakes();
    ensure!(mistakes.is_empty(), "{}", mistakes.join("; "));
    ensure!(
        network::is_own(pair.link.ip()),
        "this machine does not have {}, its address on the mirror link",
        pair.link.ip()
    );
    ensure!(
        here.login.address != pair.floating_address.to_string(),
        "--address: is the floating address; the controllers also need one that stays with this machine"
    );
    for (path, other) in super::settings::other_pools(&mut Plan::default(), &here.instance.settings()) {
        ensure!(
            other.pair.is_none_or(|other| other.floating_address != pair.floating_address),
            "the pair in {} has the floating address {} too; each pair needs its own",
            path.display(),
            pair.floating_address
        );
    }
    Ok(pair)
}

/// The step that writes the invitation, unless it is there.
fn invite(
    here: &Here<'_>,
    disk: &Disk,
    has_metadata: bool,
    own: &PairConfig,
    secret: String,
) -> Result<Option<Step>> {
    let usable_bytes =
        if has_metadata { pair::bytes_before_metadata(disk.size_bytes) } else { disk.size_bytes };
    let invitation = Invitation {
        id: own.id,
        side: own.side.other(),
        file_system: own.file_system.clone(),
        link: own.peer,
        peer: own.link,
        floating_address: own.floating_address,
        secret,
        disk_bytes: pair::mirrored_bytes(here.config.listen.port()).unwrap_or(usable_bytes),
        sector_bytes: disk.sector_bytes()?,
        nvme_port: here.config.listen.port(),
        // The step asks again, once the module is loaded.
        can_authenticate: pair::can_authenticate(here.config).unwrap_or_default(),
        is_encrypted: here.is_encrypted,
        require_authentication: here.config.require_authentication,
        only_nodes: here.config.only_nodes,
        address: here.login.address.clone(),
        ssh_port: here.login.ssh_port,
        user: here.instance.user(),
        host_keys: here.login.host_keys.iter().map(ToString::to_string).collect(),
        settings: crate::setup::kept_settings::shared_in_pair(here.config)?,
    };
    let content = toml::to_string(&invitation)?.into_bytes();
    let is_there =
        system::read(PairFiles::of(here.config).kept(INVITATION))?.is_some_and(|found| found == content);
    Ok((!is_there).then_some(Step::Pair(PairStep::Invite(invitation.into()))))
}

async fn join(
    here: &Here<'_>,
    disk: Disk,
    invitation: &Invitation,
    warnings: &mut Vec<String>,
) -> Result<Vec<Step>> {
    let (settings, files) = (here.instance.settings(), PairFiles::of(here.config));
    check_fit(here, &disk, invitation)?;
    let pair = checked(
        here,
        PairConfig {
            id: invitation.id,
            side: invitation.side,
            disk: by_uuid(&invitation.file_system),
            file_system: invitation.file_system.clone(),
            link: invitation.link,
            peer: invitation.peer,
            floating_address: invitation.floating_address,
            interface: network::interface_for(invitation.floating_address)?,
            resync_mib_per_second: PairConfig::default_resync(),
            verify_every_days: PairConfig::default_verify(),
        },
    )?;
    let known = here.config.pair.as_ref();
    if let Some(known) = known {
        ensure!(
            (known.id, known.side) == (pair.id, pair.side),
            "--join: {} has another pair; if this machine has left that pair, remove the table [pair] there, and erase the disk",
            settings.display()
        );
    } else {
        let is_listed = fstab::read()?.iter().any(|entry| entry.target == here.config.directory);
        ensure!(
            !is_listed && !Pool::exists(here.config)?,
            "--join: this machine has a pool of its own in {}, and setup never replaces a pool; use --pool on both servers",
            here.config.directory.display()
        );
    }
    let mut steps = Vec::new();
    if known.is_none() || !has_pool(&disk, &pair)? {
        let is_elsewhere = pair.disk.exists() && !disk.is_at(&pair.disk.display().to_string());
        ensure!(
            !is_elsewhere,
            "--disk {disk}: {} has a copy of the pool, which may be the only current one; name that disk, or take it out",
            pair.disk.display()
        );
        steps.extend([
            Step::Pair(PairStep::CheckKernel(Some(invitation.can_authenticate))),
            Step::Pair(PairStep::Forget(here.instance.clone())),
            accept_disk(&disk)?,
        ]);
        let format = prepare_to_join(&disk, &pair).await.with_context(|| format!("--disk {disk}"))?;
        let own_bytes = if format.is_some() { MIN_BYTES } else { pair::file_system_bytes(&disk.path)? };
        let pool_bytes = if disk.is_mirrored() { own_bytes } else { own_bytes.max(invitation.disk_bytes) };
        steps.extend(place_metadata(here, &disk, pool_bytes, warnings)?.into_iter().chain(format));
        leave_room_for_metadata(&mut steps);
    }
    if files.secret().ok().as_ref() != Some(&invitation.secret) {
        steps.push(Step::Pair(PairStep::Keep("secret", invitation.secret.clone().into())));
    }
    if known.is_none() {
        steps.extend([keep_note(&Note::default())?, Step::Pair(PairStep::Settings(settings, pair))]);
    }
    Ok(steps)
}

/// Nodes and controllers must find the same behind the floating address, whichever server has it.
fn check_fit(here: &Here<'_>, disk: &Disk, other: &Invitation) -> Result<()> {
    let (bytes, sector_bytes, port) = (disk.size_bytes, disk.sector_bytes()?, here.config.listen.port());
    ensure!(
        here.is_encrypted || !other.is_encrypted,
        "--encrypt: is needed, as the other server's copy is encrypted"
    );
    // A standby that has never been connected asks for the size of its own disk, which may be the larger one.
    let is_revived =
        pair::file_system_on(&disk.path)?.is_some_and(|found| found.to_string() == other.file_system);
    ensure!(
        bytes >= other.disk_bytes || is_revived,
        "--disk {disk}: has {bytes} bytes, and needs {} for the other server's pool",
        other.disk_bytes
    );
    ensure!(
        sector_bytes == other.sector_bytes,
        "--disk {disk}: has sectors of {sector_bytes} bytes, and needs the other server's {}",
        other.sector_bytes
    );
    ensure!(
        here.instance.user() == other.user,
        "--pool: must be the same as on the other server, whose user is {}",
        other.user
    );
    ensure!(
        port == other.nvme_port,
        "{}: listen: needs the other server's port {}, not {port}",
        here.instance.settings().display(),
        other.nvme_port
    );
    ensure!(
        here.login.ssh_port == other.ssh_port,
        "sshd has to use the other server's port {}",
        other.ssh_port
    );
    Ok(())
}

impl PairStep {
    pub(super) fn apply(&self, config: &ServerConfig) -> Result<()> {
        match self {
            Self::CheckKernel(of_other) => {
                let own = pair::can_authenticate(config)?;
                ensure!(
                    of_other.is_none_or(|other| other == own),
                    "only one of the two kernels can authenticate nodes, whose keys would not hold after a takeover; use the same release on both servers"
                );
                Ok(pair::check_kernel()?)
            }
            Self::Invite(invitation) => {
                let invitation = Invitation {
                    can_authenticate: pair::can_authenticate(config)?,
                    require_authentication: config.require_authentication,
                    only_nodes: config.only_nodes,
                    ..*invitation.clone()
                };
                Ok(PairFiles::of(config).keep(INVITATION, toml::to_string(&invitation)?.as_bytes())?)
            }
            Self::RefuseTakenAddress(pair) => network::refuse_taken(pair.floating_address, &pair.interface),
            Self::Read(disk) => pair::check_readable(&disk.path).with_context(|| {
                format!("{disk} has a sector that cannot be read; move the pool to a sound disk first")
            }),
            Self::RefuseUsers => mount_users::refuse(&config.directory),
            Self::Forget(instance) => {
                // It is not installed yet, or has a disk that is being replaced.
                tool("systemctl", &["stop", &instance.pair_unit()]).succeeds();
                Ok(PairFiles::of(config).forget_disk()?)
            }
            Self::Keep(name, content) => Ok(PairFiles::of(config).keep(name, content)?),
            Self::Settings(path, pair) => {
                system::append(path, format!("\n[pair]\n{}", toml::to_string(pair)?).trim_end())
            }
            Self::RemoveFromFstab => fstab::remove(&config.directory),
            Self::Start(instance) => start(instance),
        }
    }
}

/// The exports stay in the kernel until the new unit takes the disk.
fn start(instance: &Instance) -> Result<()> {
    let config = crate::read(instance, &instance.settings())
        .map_err(|mistakes| anyhow::anyhow!(mistakes.join("; ")))?;
    let (single, unit) = (instance.exports_unit(), instance.pair_unit());
    // This also ends the service of the single server.
    activation::activate()?;
    tool("systemctl", &["disable", "--now", &single]).run()?;
    tool("systemctl", &["reset-failed", &single]).succeeds();
    tool("udevadm", &["control", "--reload"]).succeeds();
    // A hidden disk, such as a path of an NVMe namespace, sends no event, and udevadm would wait for it forever.
    tool("udevadm", &["trigger", "--settle", "--subsystem-match=block", "--attr-nomatch=hidden=1"])
        .succeeds();
    tool("systemctl", &["enable", "--now", &unit]).run()?;
    Ok(pair::await_start(&config)?)
}

impl fmt::Display for PairStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CheckKernel(_) => write!(f, "check that the kernel fits a pair"),
            Self::Invite(_) => write!(f, "write the invitation for the other server"),
            Self::RefuseTakenAddress(pair) => {
                write!(f, "check that no other machine has {}", pair.floating_address)
            }
            Self::Read(disk) => write!(f, "read all of {disk} while the pool serves, to find bad sectors"),
            Self::RefuseUsers => write!(f, "check that the pool can be unmounted"),
            Self::Forget(_) => write!(f, "remove DRBD's metadata of an earlier disk, if there is any"),
            Self::Keep(pair::REFUSES_CACHE, _) => {
                write!(f, "note that each start has to refuse a volatile cache")
            }
            Self::Keep(pair::METADATA_ON_DISK, _) => {
                write!(f, "note that DRBD's metadata goes behind the file system")
            }
            Self::Keep(name, _) => write!(f, "write the pair's {name}"),
            Self::Settings(path, pair) => {
                write!(f, "add [pair] to {}, with the peer {}", path.display(), pair.peer)
            }
            Self::RemoveFromFstab => write!(f, "remove the pool from {FSTAB}: only the primary mounts it"),
            Self::Start(instance) => {
                write!(f, "enable and start {} in place of {}", instance.pair_unit(), instance.exports_unit())
            }
        }
    }
}
