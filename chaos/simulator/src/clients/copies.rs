//! A client that takes snapshots, restores and clones them, and deletes all that in any order. It has few names and uses them
//! again, so that a late command would find another object. It writes and reads on the appliance directly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use invariants::history::DataEvent;
use state_machine::{CopySource, SnapshotId, Source, Subject, VolumeId, VolumeName};
use tonic::Status;

use super::sidecars::Claim;
use crate::clients::vms::Client;
use crate::recorder::features::Feature;
use crate::replica::Replica;
use crate::runtime::sleep_ms;

/// Number of names for volumes, and for snapshots.
const NAMES: u64 = 3;
const VOLUME_BYTES: u64 = 1 << 30;

/// Pause between two operations, in ms.
const PAUSE_MS: (u64, u64) = (500, 6_000);

/// Failed attempts to create something after which it is deleted, and those after which its source is, of a thousand.
const UNDONE_PER_MILLE: u64 = 150;
const SOURCE_DELETED_PER_MILLE: u64 = 300;

struct Copier {
    client: Client,
    /// What was acknowledged and not deleted, with its volumes.
    ready: BTreeMap<Subject, BTreeSet<VolumeId>>,
    /// What was deleted, if the ledger may be restored. Its backup would take a new object of that name for the old one.
    spent: BTreeSet<Subject>,
}

impl Client {
    pub(crate) async fn copy_volumes(self) {
        let mut copier = Copier { client: self, ready: BTreeMap::new(), spent: BTreeSet::new() };
        while copier.client.faults_active() {
            copier.operate().await;
            copier.read_all();
            copier.write_all();
            sleep_ms(copier.client.rng.between(PAUSE_MS.0, PAUSE_MS.1)).await;
        }
        while let Some(subject) = copier.ready.keys().next().cloned() {
            copier.read_all();
            copier.delete(&subject).await;
        }
    }
}

impl Copier {
    async fn operate(&mut self) {
        let (number, kind) = (self.client.rng.below(NAMES), self.client.rng.below(4));
        let features = &self.client.world.features;
        let candidate = |round: u32| {
            let name = VolumeName::parse(&format!("copy-{number}-{round}")).expect("the name is valid");
            let subject = match kind {
                0 if features.has(Feature::Snapshots) => Subject::Snapshot(SnapshotId::for_name(&name)),
                1 if features.has(Feature::Groups) => Subject::Snapshot(SnapshotId::for_group_name(&name)),
                _ => Subject::Volume(VolumeId::for_name(&name)),
            };
            (subject, name)
        };
        let Some((subject, name)) = (0..).map(candidate).find(|(it, _)| !self.spent.contains(it)) else {
            return;
        };
        match subject {
            _ if self.ready.contains_key(&subject) => self.delete(&subject).await,
            Subject::Volume(id) => self.create_volume(id, name).await,
            Subject::Snapshot(id) => self.create_snapshot(id, name).await,
        }
    }

    async fn create_volume(&mut self, id: VolumeId, name: VolumeName) {
        let from = self.images().into_iter().map(Some).chain([None]).collect::<Vec<_>>();
        let from = self.client.rng.pick(&from).cloned().flatten();
        let image = CopySource { volume: id, snapshot: None };
        self.record(DataEvent::Requested {
            image: name_of(&image),
            source: from.as_ref().map(|(_, from)| name_of(from)),
        });
        let source = from.clone().map(|(source, _)| source);
        let call = move |replica: Arc<Replica>| {
            let claim = Claim { source: source.clone(), ..Claim::new(name.to_string(), VOLUME_BYTES, true) };
            // Kubernetes uses no name again, so it never finds an earlier volume's data.
            let is_taken = replica.world.objects().left_alone.contains(&VolumeId::for_name(&name));
            async move {
                if is_taken {
                    Err(Status::already_exists("it is left alone"))
                } else {
                    replica.create_volume(claim).await
                }
            }
        };
        self.create(subject_of(&image), [image.volume].into(), call, from.map(|(_, from)| subject_of(&from)))
            .await;
    }

    async fn create_snapshot(&mut self, id: SnapshotId, name: VolumeName) {
        let live = self.live_images();
        let Some(one) = self.client.rng.pick(&live).cloned() else { return };
        let _active =
            self.client.world.during(if id.is_group() { Feature::Groups } else { Feature::Snapshots });
        let sources = if id.is_group() { live } else { vec![one.clone()] };
        for source in &sources {
            let image = name_of(&CopySource { snapshot: Some(id.clone()), ..source.clone() });
            self.record(DataEvent::Requested { image, source: Some(name_of(source)) });
        }
        let volumes: BTreeSet<_> = sources.into_iter().map(|source| source.volume).collect();
        let (is_group, of_one) = (id.is_group(), one.volume.clone());
        let of_all: Vec<_> = volumes.iter().map(ToString::to_string).collect();
        let call = move |replica: Arc<Replica>| {
            let (name, of_one, of_all) = (name.to_string(), of_one.clone(), of_all.clone());
            async move {
                if is_group {
                    replica.create_group(name, of_all).await
                } else {
                    replica.create_snapshot(name, &of_one, None).await
                }
            }
        };
        self.create(Subject::Snapshot(id), volumes, call, Some(subject_of(&one))).await;
    }

    async fn create<F: Future<Output = Result<(), Status>> + Send + 'static>(
        &mut self,
        subject: Subject,
        volumes: BTreeSet<VolumeId>,
        call: impl Fn(Arc<Replica>) -> F,
        mut source: Option<Subject>,
    ) {
        let is_copy = source.is_some();
        while !self.client.succeeds(&call).await {
            self.write_all();
            if self.client.rng.per_mille(UNDONE_PER_MILLE) || !self.client.faults_active() {
                return self.delete(&subject).await;
            }
            match source.take_if(|_| self.client.rng.per_mille(SOURCE_DELETED_PER_MILLE)) {
                Some(source) => self.delete(&source).await,
                None => self.client.pause().await,
            }
        }
        let snapshot = if let Subject::Snapshot(id) = &subject { Some(id) } else { None };
        if is_copy {
            for volume in volumes.iter().cloned() {
                self.client.world.value_copy(&CopySource { volume, snapshot: snapshot.cloned() });
            }
        }
        self.ready.insert(subject, volumes);
    }

    async fn delete(&mut self, subject: &Subject) {
        self.ready.remove(subject);
        self.spent.extend(self.client.world.features.has(Feature::RestoredLedger).then(|| subject.clone()));
        let call = |replica: Arc<Replica>| {
            let subject = subject.clone();
            async move {
                match subject {
                    Subject::Volume(id) => replica.delete_volume(&id).await,
                    Subject::Snapshot(id) => replica.delete_snapshot(&id).await,
                }
            }
        };
        self.client.insist(call).await;
    }

    fn images(&self) -> Vec<(Source, CopySource)> {
        let members = self.ready.iter().flat_map(|(subject, volumes)| {
            volumes.iter().cloned().enumerate().map(move |member| (subject, member))
        });
        let image = |(subject, (position, volume)): (&Subject, (usize, VolumeId))| match subject {
            Subject::Volume(id) => (Source::Volume(id.clone()), CopySource { volume, snapshot: None }),
            Subject::Snapshot(id) => {
                (Source::Snapshot(id.member(position)), CopySource { volume, snapshot: Some(id.clone()) })
            }
        };
        members.map(image).collect()
    }

    fn live_images(&self) -> Vec<CopySource> {
        self.images().into_iter().map(|(_, image)| image).filter(|image| image.snapshot.is_none()).collect()
    }

    fn write_all(&self) {
        for image in self.live_images() {
            if let Some(block) = self.client.world.write(&image.volume, None, None) {
                self.record(DataEvent::Written { image: name_of(&image), block });
            }
        }
    }

    fn read_all(&self) {
        for (_, image) in self.images() {
            let blocks =
                self.client.world.appliances.iter().find_map(|one| one.read(&image, <[u64]>::to_vec));
            self.record(DataEvent::Read {
                image: name_of(&image),
                is_snapshot: image.snapshot.is_some(),
                blocks,
            });
        }
    }

    fn record(&self, event: DataEvent) {
        self.client.world.records().history.data.push(event);
    }
}

fn subject_of(image: &CopySource) -> Subject {
    image.snapshot.clone().map_or_else(|| Subject::Volume(image.volume.clone()), Subject::Snapshot)
}

fn name_of(CopySource { volume, snapshot }: &CopySource) -> String {
    snapshot.as_ref().map_or_else(|| volume.to_string(), |snapshot| format!("{volume} in {snapshot}"))
}
