//! A MikroTik ROSE Data Server (RouterOS 7) over SSH.
//!
//! A change is one script that compares the fence, stores it, makes the change and prints the resulting
//! state. Only that state decides whether the change succeeded. After a lost response or an error, a *barrier*
//! prints it: a script that changes only the fence, so that no earlier attempt can take effect afterwards. If the
//! change did not take effect and is still possible, it is sent again with a higher number, until the operation
//! times out. Changes run one at a time with a pause between them, so that their numbers arrive in order and
//! scripts of one leader never interleave. Reads do not wait for changes.
//!
//! **Not proven on hardware**: the fence (script objects, `:tonum`, the comparison), and growing an exported
//! disk with `set file-size`. The simulator follows the documentation. On hardware, scripts of two sessions
//! interleave command by command, so a deposed leader's script that has passed the fence can still make its change.
//!
//! - `script`: builds all commands
//! - `slots`: the names of disks
//! - `trash`: keeps deleted disks, if their class asks for it
//! - `crate::ssh`: the connection
//! - `lookups`: batches concurrent lookups
//! - `answer`, `parse`: interpret responses
//! - `crate::config`: settings

mod answer;
mod fence_name;

pub mod fuzzing;

mod lookups;
mod parse;
mod script;
mod slots;
mod trash;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;
use types::{AppliancePath, Nqn, VolumeId};

use crate::acting::Acting;
use crate::config::{ApplianceConfig, ConfigErrors, Settings};
use crate::rules::check_undo;
use crate::ssh::{Answer, CommandError, Session};
use crate::{
    Backend, BackendError, Capacity, Claim, Claimant, Disk, DiskSpec, Exports, FenceIssuer, FenceNumber,
    Fencing, HostLists, IsUnneeded, Ownership, PoolIdentity, Presence, Volumes,
};
use answer::ChangeAnswer;
pub(crate) use fence_name::FenceName;
use lookups::Lookups;
use parse::{Lookup, ParseError, Record};
use script::{Location, Query};
use slots::{Found, missing_disk_message};

/// Maximum number of attempts for a change.
const CHANGE_ATTEMPTS: u32 = 8;
/// Maximum number of attempts for a read, a barrier or the start of a term, if the connection drops.
const READ_ATTEMPTS: u32 = 3;
/// Pause before a change is retried after a lost response, in ms.
const RETRY_PAUSE_MS: u64 = 50;

/// How long a change may take to become visible, in ms. Operators wait for some seconds after an add.
const VISIBILITY_TIMEOUT_MS: u64 = 5_000;
/// Pause between lookups until then, in ms.
const VISIBILITY_POLL_MS: u64 = 500;

/// A RouterOS appliance.
pub struct RouterOs {
    settings: Arc<Settings>,
    session: Arc<Session>,
    fence: FenceIssuer,
    /// The appliance is not known to have accepted this client's last number, so an attempt may be in flight.
    is_in_doubt: AtomicBool,
    acting: Acting,
    lookups: Arc<Lookups>,
    changes: Arc<ChangeQueue>,
}

/// Serialises the changes of all clients of one appliance.
#[derive(Default)]
struct ChangeQueue {
    /// Locked while a change runs. The value is the end of the last change.
    turn: Mutex<Option<Instant>>,
    /// Number of changes that got a response.
    answered: AtomicU64,
}

/// A change of one volume.
struct Change<'a, S> {
    location: &'a Location,
    /// Describes the change in an error message.
    description: String,
    script: S,
}

/// The outcome of sending a change once.
enum Sent {
    /// The script ran to its end and printed this state, if it could be parsed.
    Done(Option<Found>),
    /// The appliance has a higher fence number.
    Stale,
    Failed(BackendError),
}

/// What the appliance's state means for a change.
enum Verdict {
    Done,
    NotYet,
    Conflict(String),
}

impl RouterOs {
    /// Checks the config and reads the key files. Does not connect yet.
    pub fn new(config: ApplianceConfig) -> Result<Self, ConfigErrors> {
        Self::with_connect_observer(config, |_, _| ())
    }

    /// As [`RouterOs::new`], but reports every connection attempt: whether it succeeded and how long it took.
    pub(crate) fn with_connect_observer(
        config: ApplianceConfig,
        on_connect: impl Fn(bool, Duration) + Send + Sync + 'static,
    ) -> Result<Self, ConfigErrors> {
        let settings = Arc::new(Settings::check(config)?);
        let session = Arc::new(Session::new(settings.clone(), Arc::new(on_connect)));
        let (lookups, changes) = (Arc::default(), Arc::default());
        let (fence, is_in_doubt) = (FenceIssuer::default(), AtomicBool::new(false));
        Ok(Self { settings, session, fence, acting: Acting::default(), is_in_doubt, lookups, changes })
    }

    /// Runs a query. Returns one list per menu that `query` reads.
    async fn read<const N: usize>(&self, query: Query<'_>) -> Result<[Vec<Record>; N], BackendError> {
        let answer = self.run_idempotent(&query.script()).await?;
        parse::lists(&answer.stdout).map_err(|error| {
            answer.known_error().unwrap_or_else(|| BackendError::unavailable(error.to_string()))
        })
    }

    /// Runs a script, and again if the connection drops.
    async fn run_idempotent(&self, script: &str) -> Result<Answer, BackendError> {
        let mut attempt = 1;
        loop {
            match self.session.run(script, self.settings.read_timeout).await {
                Ok(answer) => return Ok(answer),
                Err(CommandError::Lost(reason)) if attempt < READ_ATTEMPTS => {
                    tracing::debug!(reason, attempt, "lost the response to a read; retrying");
                    attempt += 1;
                }
                Err(error) => return Err(BackendError::unavailable(error.to_string())),
            }
        }
    }

    /// Guards a script that changes something, once the ledger knows the appliance's ID.
    fn if_owner(&self, script: String) -> String {
        let Some(Claimant { cluster, pool: pool @ Some(_) }) = self.acting.get() else { return script };
        script::if_owner(&self.settings.fence, &PoolIdentity { pool, owner: Some(cluster) }, &script)
    }

    async fn look_up(&self, location: &Location) -> Result<Found, BackendError> {
        let query = |locations: Vec<Location>| async move {
            let [files, disks] = self.read(Query::Locations(&locations)).await?;
            let found = parse::parse_lookups(&files, &disks, &locations).map_err(parse_failure)?;
            Ok::<Vec<_>, BackendError>(found.into_iter().map(into_found).collect())
        };
        self.lookups.look_up(location.clone(), query).await
    }

    /// Sends a barrier, and returns the state after it. Any failure leaves the earlier attempts unknown.
    async fn settle(&self, term: u64, location: &Location) -> Result<Found, BackendError> {
        let script = |number| Ok(script::barrier(&self.settings.fence, number, location));
        let mut problem = "it has accepted a later change".to_owned();
        for _ in 0..READ_ATTEMPTS {
            match self.send(term, location, script, || self.settings.read_timeout).await? {
                Sent::Done(found) => return self.printed_or_looked_up(found, location).await,
                Sent::Stale => {}
                Sent::Failed(BackendError::Unavailable { reason }) => problem = reason,
                Sent::Failed(error) => problem = error.to_string(),
            }
        }
        Err(BackendError::unavailable(format!("the result of a change is unknown: {problem}")))
    }

    async fn printed_or_looked_up(
        &self,
        printed: Option<Found>,
        location: &Location,
    ) -> Result<Found, BackendError> {
        match printed {
            Some(found) => Ok(found),
            None => self.look_up(location).await,
        }
    }

    /// The state, when no attempt of an earlier call can change it any more.
    async fn look_up_settled(&self, location: &Location) -> Result<Found, BackendError> {
        if self.is_in_doubt.load(Ordering::Relaxed) {
            self.settle(self.fence.term()?, location).await
        } else {
            self.look_up(location).await
        }
    }

    /// Sends a change until the appliance's state shows that it took effect or cannot succeed.
    async fn change(
        &self,
        change: Change<'_, impl Fn(FenceNumber) -> Result<String, BackendError> + Send + Sync>,
        judge: impl Fn(&Found) -> Verdict + Send + Sync,
    ) -> Result<Found, BackendError> {
        let term = self.fence.term()?;
        let mut deadline = None;
        for attempt in 1..=CHANGE_ATTEMPTS {
            let limit = || self.attempt_limit(&mut deadline);
            let (found, error) = match self.send(term, change.location, &change.script, limit).await? {
                Sent::Stale => continue,
                Sent::Done(printed) => (self.printed_or_looked_up(printed, change.location).await?, None),
                Sent::Failed(error) => (self.settle(term, change.location).await?, Some(error)),
            };
            let deadline = deadline.unwrap_or_else(Instant::now);
            let error = match (judge(&found), error) {
                (Verdict::Done, _) => return Ok(found),
                (Verdict::Conflict(reason), _) => return Err(BackendError::Conflict { reason }),
                (Verdict::NotYet, None) => {
                    let visible = self.wait_until_visible(change.location, deadline, judge).await?;
                    return visible.ok_or_else(|| {
                        BackendError::rejected(
                            "the change was reported as successful, but did not take effect",
                        )
                    });
                }
                (Verdict::NotYet, Some(error)) => error,
            };
            match error {
                BackendError::Unavailable { reason } if Instant::now() < deadline => {
                    tracing::debug!(volume = %change.location.volume, reason, attempt, "retrying a change");
                }
                // The disk may have been added just now and not be visible yet.
                BackendError::Conflict { reason } => {
                    let visible = self.wait_until_visible(change.location, deadline, judge).await?;
                    return visible.ok_or_else(|| {
                        BackendError::conflict(format!("{}: {reason}", change.location.path))
                    });
                }
                BackendError::Rejected { message } => {
                    return Err(BackendError::rejected(format!(
                        "{message}; requested: {}",
                        change.description
                    )));
                }
                error @ (BackendError::Unavailable { .. }
                | BackendError::Full { .. }
                | BackendError::Foreign { .. }
                | BackendError::Unfinished { .. }
                | BackendError::Busy { .. }
                | BackendError::StaleTerm { .. }) => return Err(error),
            }
            tokio::time::sleep(Duration::from_millis(RETRY_PAUSE_MS)).await;
        }
        Err(BackendError::unavailable(format!("the change failed after {CHANGE_ATTEMPTS} attempts")))
    }

    /// The time limit of an attempt that is sent now. The first one sets the deadline of the change.
    fn attempt_limit(&self, deadline: &mut Option<Instant>) -> Duration {
        let deadline = deadline.get_or_insert_with(|| Instant::now() + self.settings.operation_timeout);
        self.settings.change_timeout.min(deadline.saturating_duration_since(Instant::now()))
    }

    /// As `change`, for a script that does not check every conflict itself: checks for conflicts first.
    async fn change_if_allowed(
        &self,
        change: Change<'_, impl Fn(FenceNumber) -> Result<String, BackendError> + Send + Sync>,
        judge: impl Fn(&Found) -> Verdict + Send + Sync,
    ) -> Result<(), BackendError> {
        match judge(&self.look_up_settled(change.location).await?) {
            Verdict::Conflict(reason) => Err(BackendError::Conflict { reason }),
            Verdict::Done | Verdict::NotYet => self.change(change, judge).await.map(drop),
        }
    }

    /// Polls until a change is visible: a disk that was just added may appear late.
    async fn wait_until_visible(
        &self,
        location: &Location,
        deadline: Instant,
        judge: impl Fn(&Found) -> Verdict + Send + Sync,
    ) -> Result<Option<Found>, BackendError> {
        let deadline = deadline.min(Instant::now() + Duration::from_millis(VISIBILITY_TIMEOUT_MS));
        while Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(VISIBILITY_POLL_MS)).await;
            let found = self.look_up(location).await?;
            match judge(&found) {
                Verdict::Done => return Ok(Some(found)),
                Verdict::Conflict(reason) => return Err(BackendError::Conflict { reason }),
                Verdict::NotYet => {}
            }
        }
        Ok(None)
    }

    /// Sends a script once, with the next number of `term`. A lost response is `Sent::Failed` with
    /// [`BackendError::Unavailable`]. An `Err` means that the state need not be checked.
    async fn send(
        &self,
        term: u64,
        location: &Location,
        script: impl FnOnce(FenceNumber) -> Result<String, BackendError> + Send,
        limit: impl FnOnce() -> Duration + Send,
    ) -> Result<Sent, BackendError> {
        let mut last_end = self.wait_for_turn().await?;
        if let Some(end) = *last_end {
            tokio::time::sleep_until(end + self.settings.change_pause).await;
        }
        let number = self.fence.next()?;
        if number.term() != term {
            // A new term has begun since this call started.
            return Err(BackendError::StaleTerm { highest: number.term() });
        }
        let script = self.if_owner(script(number)?);
        // Set before sending, because the caller may drop this future.
        self.is_in_doubt.store(true, Ordering::Relaxed);
        *last_end = Some(Instant::now());
        let response = self.session.run(&script, limit()).await;
        *last_end = Some(Instant::now());
        match response {
            Err(CommandError::NotSent(reason)) => Err(BackendError::Unavailable { reason }),
            Err(CommandError::Lost(reason)) => Ok(Sent::Failed(BackendError::Unavailable { reason })),
            Ok(answer) => {
                self.changes.answered.fetch_add(1, Ordering::Relaxed);
                match answer.change_outcome() {
                    ChangeAnswer::Done => {
                        self.is_in_doubt.store(false, Ordering::Relaxed);
                        Ok(Sent::Done(found_after_change(answer.output_before_end(), location)))
                    }
                    ChangeAnswer::Stale(stored) => {
                        self.fence.refused(number, stored)?;
                        Ok(Sent::Stale)
                    }
                    ChangeAnswer::Refused(error @ BackendError::Foreign { .. }) => Err(error),
                    ChangeAnswer::Refused(error) => Ok(Sent::Failed(error)),
                }
            }
        }
    }

    /// See [`Volumes::remove_unneeded`].
    async fn remove_while(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        is_unneeded: IsUnneeded<'_>,
    ) -> Result<(), BackendError> {
        let location = Location::new(volume, directory);
        let judge = |found: &Found| match &found.presence {
            Presence::Absent => Verdict::Done,
            Presence::FileOnly => Verdict::NotYet,
            Presence::Disk(disk) if disk.file_path == location.path => Verdict::NotYet,
            Presence::Disk(disk) => Verdict::Conflict(format!(
                "the disk of {volume} has the file {}, not {}",
                disk.file_path, location.path
            )),
        };
        let change = Change {
            location: &location,
            description: format!("the removal of {}", location.path),
            script: |number| {
                if !is_unneeded() {
                    return Err(BackendError::conflict(format!(
                        "{volume} is needed again; it was not removed"
                    )));
                }
                Ok(script::remove(&self.settings.fence, number, &location))
            },
        };
        self.change(change, judge).await.map(drop)
    }

    /// Waits for this change's turn. Times out only if no other change gets a response in the meantime.
    async fn wait_for_turn(&self) -> Result<MutexGuard<'_, Option<Instant>>, BackendError> {
        let mut turn = pin!(self.changes.turn.lock());
        loop {
            let answered = self.changes.answered.load(Ordering::Relaxed);
            match tokio::time::timeout(self.settings.operation_timeout, &mut turn).await {
                Ok(turn) => return Ok(turn),
                Err(_) if self.changes.answered.load(Ordering::Relaxed) != answered => {}
                Err(_) => {
                    return Err(BackendError::unavailable("the server does not respond to earlier changes"));
                }
            }
        }
    }
}

/// The state that a successful change printed. `None` if it cannot be parsed or shows a conflict; the caller
/// then queries it.
fn found_after_change(output: &[u8], location: &Location) -> Option<Found> {
    let [files, disks] = parse::lists(output).ok()?;
    match parse::parse_lookups(&files, &disks, std::slice::from_ref(location)).ok()?.pop()?.ok()? {
        Lookup::Found(found) => Some(found),
        Lookup::Conflict(_) => None,
    }
}

fn into_found(lookup: Result<Lookup, ParseError>) -> Result<Found, BackendError> {
    match lookup.map_err(parse_failure)? {
        Lookup::Found(found) => Ok(found),
        Lookup::Conflict(reason) => Err(BackendError::Conflict { reason }),
    }
}

fn parse_failure(error: ParseError) -> BackendError {
    BackendError::unavailable(error.to_string())
}

impl From<RouterOs> for Backend {
    fn from(client: RouterOs) -> Self {
        let client = Arc::new(client);
        let exports =
            if client.settings.restrict_hosts { Exports::Restricted(client.clone()) } else { Exports::Open };
        Self { exports, ownership: Some(client.clone()), trash: Some(client.clone()), ..Self::basic(client) }
    }
}

#[async_trait]
impl Fencing for RouterOs {
    fn for_another_term(&self) -> Backend {
        Backend::from(Self {
            settings: self.settings.clone(),
            session: self.session.clone(),
            fence: FenceIssuer::default(),
            is_in_doubt: AtomicBool::new(false),
            acting: Acting::default(),
            lookups: self.lookups.clone(),
            changes: self.changes.clone(),
        })
    }

    async fn begin_term(&self, term: u64) -> Result<(), BackendError> {
        let first = self.fence.suspend(term)?;
        let script = self.if_owner(script::begin_term(&self.settings.fence, first));
        let mut attempt = 1;
        let stored = loop {
            let reason = match self.session.run(&script, self.settings.change_timeout).await {
                Ok(answer) => {
                    let stored = answer.fence_number()?;
                    if stored >= first {
                        break stored;
                    }
                    // The interleaved script of an earlier leader has restored its own number.
                    format!("an earlier leader reset the fence to {}", stored.raw())
                }
                Err(CommandError::Lost(reason)) => reason,
                Err(error) => return Err(BackendError::unavailable(error.to_string())),
            };
            if attempt == READ_ATTEMPTS {
                return Err(BackendError::unavailable(reason));
            }
            // Starting a term is idempotent.
            tracing::debug!(reason, attempt, "starting the new term again");
            attempt += 1;
        };
        self.fence.begin(term, stored)?;
        tracing::info!(term, "the pool accepted the new term");
        Ok(())
    }

    async fn highest_term(&self) -> Result<u64, BackendError> {
        let script = script::show_fence(&self.settings.fence);
        let response = self.session.run(&script, self.settings.read_timeout).await;
        let answer = response.map_err(|error| BackendError::unavailable(error.to_string()))?;
        Ok(answer.fence_number()?.term())
    }
}

#[async_trait]
impl Ownership for RouterOs {
    async fn identity(&self) -> Result<Option<PoolIdentity>, BackendError> {
        self.run_idempotent(&script::show_owner(&self.settings.fence)).await?.identity().map(Some)
    }

    async fn claim(&self, claim: &Claim) -> Result<PoolIdentity, BackendError> {
        self.run_idempotent(&script::claim(&self.settings.fence, claim)).await?.identity()
    }

    fn act_for(&self, claimant: Claimant) {
        self.acting.set(claimant);
    }
}

#[async_trait]
impl Volumes for RouterOs {
    async fn presence(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<Presence, BackendError> {
        let found = self.look_up(&Location::new(volume, directory)).await?;
        if found.mark.is_some() {
            return Err(BackendError::conflict(trash::in_trash_message(volume)));
        }
        Ok(found.presence)
    }

    async fn create(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let location = Location::from(spec);
        let judge = |found: &Found| match &found.presence {
            _ if found.mark.is_some() => Verdict::Conflict(trash::in_trash_message(&spec.volume)),
            Presence::Absent | Presence::FileOnly => Verdict::NotYet,
            Presence::Disk(disk) => match disk.conflict_with(spec) {
                Some(reason) => Verdict::Conflict(reason),
                None if disk.size_bytes != spec.size.bytes() => Verdict::Conflict(format!(
                    "the disk of {} has {} bytes, not {}",
                    spec.volume, disk.size_bytes, spec.size
                )),
                None => Verdict::Done,
            },
        };
        let change = Change {
            location: &location,
            description: format!(
                "a file of {} bytes at {}; check that a pool with the volumePath {} exists",
                spec.size, location.path, spec.directory
            ),
            script: |number| Ok(script::create(&self.settings.fence, number, spec)),
        };
        match self.change(change, judge).await?.presence {
            Presence::Disk(disk) if disk.is_served() => Ok(()),
            // Partly created, or changed by somebody else.
            Presence::Disk(_) | Presence::Absent | Presence::FileOnly => self.export(spec).await,
        }
    }

    async fn export(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let location = Location::from(spec);
        let judge = |found: &Found| match &found.presence {
            _ if found.mark.is_some() => Verdict::Conflict(trash::in_trash_message(&spec.volume)),
            Presence::Absent | Presence::FileOnly => {
                Verdict::Conflict(missing_disk_message(&spec.volume, &location.path, &found.presence))
            }
            Presence::Disk(disk) => match disk.conflict_with(spec) {
                Some(reason) => Verdict::Conflict(reason),
                None if disk.size_bytes < spec.size.bytes() => Verdict::Conflict(format!(
                    "the disk of {} has {} bytes, fewer than {}",
                    spec.volume, disk.size_bytes, spec.size
                )),
                None if disk.is_served() => Verdict::Done,
                None => Verdict::NotYet,
            },
        };
        let change = Change {
            location: &location,
            description: format!("the export of {} on port {}", location.path, spec.nvme_port),
            script: |number| Ok(script::export(&self.settings.fence, number, spec)),
        };
        self.change_if_allowed(change, judge).await
    }

    async fn resize(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let location = Location::from(spec);
        let judge = |found: &Found| match &found.presence {
            _ if found.mark.is_some() => Verdict::Conflict(trash::in_trash_message(&spec.volume)),
            Presence::Absent | Presence::FileOnly => {
                Verdict::Conflict(missing_disk_message(&spec.volume, &location.path, &found.presence))
            }
            Presence::Disk(disk) => match disk.conflict_with(spec) {
                Some(reason) => Verdict::Conflict(reason),
                None if disk.size_bytes > spec.size.bytes() => Verdict::Conflict(format!(
                    "the disk of {} already has {} bytes",
                    spec.volume, disk.size_bytes
                )),
                None if disk.size_bytes < spec.size.bytes() => Verdict::NotYet,
                None => Verdict::Done,
            },
        };
        let change = Change {
            location: &location,
            description: format!("{} bytes for the file {}", spec.size, location.path),
            script: |number| Ok(script::resize(&self.settings.fence, number, spec)),
        };
        self.change_if_allowed(change, judge).await
    }

    async fn remove(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<(), BackendError> {
        self.remove_while(volume, directory, &|| true).await
    }

    async fn remove_unneeded(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        is_unneeded: IsUnneeded<'_>,
    ) -> Result<(), BackendError> {
        self.require_no_entry(volume).await?;
        self.remove_while(volume, directory, is_unneeded).await
    }

    async fn undo_create(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<(), BackendError> {
        // An entry of the trash has no export either.
        self.require_no_entry(volume).await?;
        let location = Location::new(volume, directory);
        let judge = |found: &Found| match check_undo(volume, directory, &found.presence) {
            Err(refusal) => Verdict::Conflict(refusal.to_string()),
            Ok(()) if found.presence == Presence::Absent => Verdict::Done,
            Ok(()) => Verdict::NotYet,
        };
        let change = Change {
            location: &location,
            description: format!("the removal of the incomplete {}", location.path),
            script: |number| Ok(script::undo_create(&self.settings.fence, number, &location)),
        };
        self.change(change, judge).await.map(drop)
    }

    async fn list(&self) -> Result<Vec<Disk>, BackendError> {
        let [records] = self.read(Query::OurDisks).await?;
        parse::our_disks(&records, &self.settings.fence).map_err(parse_failure)
    }

    async fn files_without_disk(&self, directory: &AppliancePath) -> Result<Vec<VolumeId>, BackendError> {
        let [files, disks] = self.read(Query::FilesIn(directory)).await?;
        parse::files_without_disk(&files, &disks, directory).map_err(parse_failure)
    }

    async fn capacity(&self, directory: &AppliancePath) -> Result<Capacity, BackendError> {
        let [records] = self.read(Query::Pool(directory)).await?;
        parse::capacity(&records, &self.settings.fence)
            .map_err(parse_failure)?
            .ok_or_else(|| BackendError::rejected(format!("no pool is mounted at {directory}")))
    }
}

#[async_trait]
impl HostLists for RouterOs {
    async fn allow_hosts(&self, spec: &DiskSpec, hosts: &BTreeSet<Nqn>) -> Result<(), BackendError> {
        let hosts = hosts.iter().map(Nqn::as_str).collect::<Vec<_>>().join(",");
        let location = Location::from(spec);
        let judge = |found: &Found| match &found.presence {
            _ if found.mark.is_some() => Verdict::Conflict(trash::in_trash_message(&spec.volume)),
            Presence::Absent | Presence::FileOnly => {
                Verdict::Conflict(missing_disk_message(&spec.volume, &location.path, &found.presence))
            }
            Presence::Disk(_) if found.allowed_hosts == hosts => Verdict::Done,
            Presence::Disk(_) => Verdict::NotYet,
        };
        let change = Change {
            location: &location,
            description: format!("access to {} for these hosts only: {hosts}", location.path),
            script: |number| Ok(script::allow_hosts(&self.settings.fence, number, spec, &hosts)),
        };
        match judge(&self.look_up_settled(&location).await?) {
            Verdict::Done => Ok(()),
            Verdict::Conflict(reason) => Err(BackendError::Conflict { reason }),
            Verdict::NotYet => self.change(change, judge).await.map(drop),
        }
    }
}
