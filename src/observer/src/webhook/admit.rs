//! Decides about one admission request: collects the facts, calls the pure functions, and carries out the
//! result.

use std::time::{Duration, Instant, SystemTime};

use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::time::{sleep, timeout_at};
use tracing::{info, warn};

use super::review::{self, AdmissionResponse};
use super::{Shared, WebhookOutcome, holds};
use crate::events::{Event, Subject};
use crate::facts::{Answer, ClaimRef, HotplugFact};
use crate::hotplug::{Facts, HoldTimes, NewPod, Reason, Request, Verdict, decide, mutate};
use crate::objects::pod::{self, HELD_FIRST, HELD_SINCE};
use crate::reader::{ReadError, Reader};

/// The shortest time between two decisions about the same request.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(10);

impl Shared {
    pub(super) async fn admit_deletion(&self, review: review::Request) -> AdmissionResponse {
        let Some(object) = &review.old_object else {
            return AdmissionResponse::allowed_with_warning(
                review.uid,
                "the request has no oldObject; rds-csi allows the deletion without a check".to_owned(),
            );
        };
        let Some(hotplug) = pod::hotplug_fact(object) else {
            self.count_decision(review.is_dry_run(), Reason::NotGuarded);
            return AdmissionResponse::allowed(review.uid);
        };
        let wait_until = tokio::time::Instant::now() + self.settings.limits.catch_up;
        let (hotplug, is_confirmed) = match self.confirm(hotplug, wait_until).await {
            Some(confirmed) => confirmed,
            None => return AdmissionResponse::allowed(review.uid),
        };
        let dry_run = review.is_dry_run() || !is_confirmed;
        let now = holds::now();
        let request = Request {
            deletes_attachment_pod: review.is("DELETE"),
            by_kubevirt: review.user_info.username == self.kubevirt_user,
            dry_run,
        };
        let (annotated, invalid_annotation) = holds::annotated_hold(&hotplug, &self.settings.guard);
        let (facts, verdict) = self.decide_caught_up(&hotplug, request, annotated, now, wait_until).await;
        self.count_decision(dry_run, verdict.reason);
        if verdict.allowed {
            return self.allow(review.uid, &facts, verdict, now);
        }
        let mut message = verdict.message.clone();
        if let Some(name) = invalid_annotation {
            message += &format!("; the annotation {name} is not a time in RFC 3339 and was ignored");
        }
        if !dry_run {
            self.remembered_holds().insert(&hotplug.pod.uid, verdict.hold);
            let version = object.metadata.resource_version.as_deref();
            if let Err(why) = self.annotate(&facts, version, verdict.hold).await {
                message += &format!(
                    "; only this replica counts the time, because it cannot annotate the pod: {why}"
                );
            }
            if verdict.is_new_hold {
                info!(
                    pod = %name(&facts), reason = %verdict.reason,
                    "holding an attachment pod: {}", verdict.message
                );
                let since = holds::format_time(verdict.hold.since).unwrap_or_default();
                self.post_event(&facts, &verdict, &format!("{}/{since}", facts.pod.uid));
            }
        }
        AdmissionResponse::denied(review.uid, message)
    }

    /// The requested pod as the watches show it, and whether they confirm the request. Anyone can send a
    /// request, so one that the watches do not confirm in time has no effect. `None`: the pod does not exist.
    async fn confirm(
        &self,
        requested: HotplugFact,
        until: tokio::time::Instant,
    ) -> Option<(HotplugFact, bool)> {
        let mut changes = self.observer.changes();
        loop {
            let seen = self.observer.index().attachment_pod(&requested.pod);
            let seen = match seen {
                Answer::Known(seen) if seen == requested => return Some((seen, true)),
                // The decision will allow the deletion, and record nothing.
                Answer::Unknown(_) => return Some((requested, true)),
                Answer::Known(seen) => Some(seen),
                Answer::Absent => None,
            };
            if !matches!(timeout_at(until, changes.changed()).await, Ok(Ok(()))) {
                return seen.map(|seen| (seen, false));
            }
            sleep(CATCH_UP_PAUSE).await;
        }
    }

    /// Decides. Before a first denial it waits for a limited time for changes in the watches, and decides
    /// again.
    async fn decide_caught_up(
        &self,
        hotplug: &HotplugFact,
        request: Request,
        annotated: Option<HoldTimes>,
        now: SystemTime,
        until: tokio::time::Instant,
    ) -> (Facts, Verdict) {
        let mut changes = self.observer.changes();
        loop {
            let (facts, verdict) = self.decide(hotplug, request, annotated, now);
            let is_first_denial = !verdict.allowed && verdict.is_new_hold;
            if !is_first_denial || !matches!(timeout_at(until, changes.changed()).await, Ok(Ok(()))) {
                return (facts, verdict);
            }
            sleep(CATCH_UP_PAUSE).await;
        }
    }

    /// Decides, and records an allowed deletion: later decisions treat the pod as terminating, although the
    /// watches may still show it.
    fn decide(
        &self,
        hotplug: &HotplugFact,
        request: Request,
        annotated: Option<HoldTimes>,
        now: SystemTime,
    ) -> (Facts, Verdict) {
        let remembered = self.remembered_holds().get(&hotplug.pod.uid);
        let mut allowed_deletions = self.allowed_deletions.lock();
        let at = Instant::now();
        let mut facts = self.observer.index().hotplug_facts(hotplug, request, annotated, remembered);
        if let Answer::Known(pods) = &mut facts.other_pods {
            for pod in pods.iter_mut().filter(|pod| allowed_deletions.contains(&pod.uid, at)) {
                pod.terminating = true;
            }
        }
        let verdict = decide(&facts, now, &self.settings.guard);
        let is_known = matches!(self.observer.index().attachment_pod(&hotplug.pod), Answer::Known(_));
        if verdict.allowed && request.deletes_attachment_pod && !request.dry_run && is_known {
            allowed_deletions.record(&hotplug.pod.uid, at);
        }
        (facts, verdict)
    }

    /// Makes a new attachment pod expose all its volumes.
    pub(super) fn admit_creation(
        &self,
        review: review::Request,
    ) -> Result<AdmissionResponse, serde_json::Error> {
        let is_enabled = self.settings.mutate && review.is("CREATE");
        let object = review.object.as_ref().filter(|object| pod::is_attachment_pod(&object.metadata));
        let Some(object) = object.filter(|_| is_enabled) else {
            return Ok(AdmissionResponse::allowed(review.uid));
        };
        let volumes =
            pod::claims_by_volume(object.metadata.name.as_deref().unwrap_or_default(), &object.spec);
        let claims = self.observer.index().hotplug_claims(&review.namespace, volumes.values());
        let unknown = claims.iter().find_map(|(name, claim)| match claim {
            Answer::Unknown(why) => Some(format!(
                "rds-csi cannot look up claim {name}, and does not change its volume in this pod: {why}"
            )),
            Answer::Known(_) | Answer::Absent => None,
        });
        let new = NewPod {
            is_trigger: pod::is_trigger(&object.metadata),
            volumes,
            containers: pod::new_containers(&object.spec),
            claims,
        };
        let patch = mutate(&new);
        if !patch.is_empty() && !review.is_dry_run() {
            (self.count)(WebhookOutcome::Mutated);
        }
        match unknown {
            _ if !patch.is_empty() => AdmissionResponse::patched(review.uid, &patch),
            Some(warning) => Ok(AdmissionResponse::allowed_with_warning(review.uid, warning)),
            None => Ok(AdmissionResponse::allowed(review.uid)),
        }
    }

    fn count_decision(&self, dry_run: bool, reason: Reason) {
        if !dry_run {
            (self.count)(WebhookOutcome::Decided(reason));
        }
    }

    fn allow(&self, uid: String, facts: &Facts, verdict: Verdict, now: SystemTime) -> AdmissionResponse {
        if !facts.request.dry_run && facts.request.by_kubevirt {
            self.remembered_holds().remove(&facts.pod.uid);
            if !verdict.is_new_hold {
                let held = now.duration_since(verdict.hold.since).unwrap_or_default();
                info!(
                    pod = %name(facts), reason = %verdict.reason, held_s = held.as_secs(),
                    "releasing a held attachment pod"
                );
                (self.count)(WebhookOutcome::Released(held));
            }
            self.post_event(facts, &verdict, &facts.pod.uid);
        }
        if verdict.reason.is_warning() {
            warn!(pod = %name(facts), reason = %verdict.reason, "{}", verdict.message);
            AdmissionResponse::allowed_with_warning(uid, verdict.message)
        } else {
            AdmissionResponse::allowed(uid)
        }
    }

    /// Writes the hold to the pod's annotations, unless they have it. Fails if the pod has changed since the
    /// request, so that no newer annotation is overwritten.
    async fn annotate(&self, facts: &Facts, version: Option<&str>, hold: HoldTimes) -> Result<(), String> {
        if facts.annotated_hold == Some(hold) {
            return Ok(());
        }
        let client = self.client.clone().ok_or("the webhook has no client for the API server")?;
        let version = version.ok_or("the pod in the request has no resourceVersion")?;
        let text = |time| holds::format_time(time).ok_or("the time is out of range");
        let pod = &facts.pod;
        let pods = kube::core::Request::new(format!("/api/v1/namespaces/{}/pods", pod.namespace));
        let patch = Patch::Merge(json!({"metadata": {
            "uid": pod.uid, "resourceVersion": version,
            "annotations": {HELD_SINCE: text(hold.since)?, HELD_FIRST: text(hold.series_since)?},
        }}));
        // Through the status subresource: permission to patch pods would allow to run any image on any node.
        let request = pods.patch_subresource("status", &pod.name, &PatchParams::default(), &patch);
        match Reader::open(&client, request, self.settings.limits.write).await {
            Ok(answer) => {
                tokio::spawn(answer.finish());
                Ok(())
            }
            Err(ReadError::Refused(status)) => Err(status.message.clone()),
            Err(ReadError::TimedOut(limit)) => Err(format!("the API server did not answer within {limit:?}")),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Posts the verdict's event, if it has one, on the claims of its volumes.
    fn post_event(&self, facts: &Facts, verdict: &Verdict, key: &str) {
        let Some(reason) = verdict.event else { return };
        let claims = verdict.volumes.iter().filter_map(|volume| facts.pod.volumes.get(volume));
        for name in claims {
            let claim = facts.claims.get(name).cloned().and_then(Answer::known);
            self.events.post(Event {
                about: Subject::Claim(ClaimRef {
                    namespace: facts.pod.namespace.clone(),
                    name: name.clone(),
                    uid: claim.map(|claim| claim.uid),
                }),
                reason,
                message: verdict.message.clone(),
                key: key.to_owned(),
            });
        }
    }
}

fn name(facts: &Facts) -> String {
    format!("{}/{}", facts.pod.namespace, facts.pod.name)
}
