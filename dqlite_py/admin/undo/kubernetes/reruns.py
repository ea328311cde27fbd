"""Work that was due or in progress. It may have been done since, so it must not start again unannounced."""

from __future__ import annotations

import shlex
from typing import Final

from dqlite_py.admin.undo.kubernetes.steps import Step
from dqlite_py.etcd.kubernetes import ObjectKey, StoredObject
from dqlite_py.etcd.kubernetes.keys import RELEASE_RECORD
from dqlite_py.pb import kubernetes_pb2 as pb

_RESUME_PATCH: Final = '{"spec":{"suspend":false}}'


def hold_back_work(
    step: Step, key: ObjectKey, content: StoredObject, current: StoredObject | None, now_s: float
) -> None:
    """Keep an object from repeating its work, or note that it will. ``current`` is the object that it replaces."""
    match key.qualified_kind:
        case "jobs" if not (content.has_finished() or content.read(pb.Job).spec.suspend):
            with content.edit(pb.Job) as job:
                job.spec.suspend = True
            command = shlex.join(["kubectl", "-n", key.namespace, "patch", "job", key.name, "-p", _RESUME_PATCH])
            step.notes.append(f"suspended, because it had not finished. To run it again, use `{command}`")
        case "cronjobs":
            _reset_schedule(content, current, now_s)
            if not (current or content.read(pb.CronJob).spec.suspend):
                step.notes.append("next runs at its scheduled time, and does not make up for missed runs")
        case "pods" if not content.has_finished():
            pod = content.read(pb.Pod)
            # Services would send traffic to the old address, which another pod may have by now.
            content.reset_status(pb.Pod, pb.Pod.Status(phase="Pending", qos_class=pod.status.qos_class or None))
            if pod.spec.restart_policy in ("Never", "OnFailure"):
                step.notes.append("it had not finished, so it runs again from the start")
        case "helmcharts.helm.cattle.io" | "helmchartconfigs.helm.cattle.io":
            step.notes.append("k3s runs the chart's installation Job again, including its hooks")


def _reset_schedule(cron_job: StoredObject, current: StoredObject | None, now_s: float) -> None:
    """Kubernetes starts a run that was due since the last one, or else since the creation of the CronJob."""
    cron_job.reset_status(pb.CronJob, current.read(pb.CronJob).status if current else pb.CronJob.Status())
    with cron_job.edit(pb.Object) as fields:
        created_s = current.metadata.creation_timestamp.seconds if current else int(now_s)
        fields.metadata.creation_timestamp.seconds = created_s


def release_notes(key: ObjectKey, content: StoredObject | None) -> list[str]:
    """Return the remedy for a Helm release record that blocks ``helm upgrade``, or may do so."""
    if not key.name.startswith(RELEASE_RECORD):
        return []
    release, _, version = key.name.removeprefix(RELEASE_RECORD).rpartition(".v")
    command = shlex.join(["helm", "rollback", release, version, "-n", key.namespace])
    if content is None:
        return [f"if `helm history` shows this revision as uninstalling or uninstalled, run `{command}`"]
    if content.is_uninstalling or content.release_status.startswith("pending-"):
        return [f"its status is {content.release_status}; if `helm upgrade` fails, run `{command}`"]
    return []
