"""The accidents. Each one returns the options with which the operator selects what to restore."""

from __future__ import annotations

from tests.scenarios.accidents.application import Application
from tests.scenarios.accidents.manifests import BUNDLED

SINGLE_OBJECTS = (
    *("deployment/web", "statefulset/database", "daemonset/agent", "service/web", "configmap/settings"),
    *("secret/password", "till/front", "cronjob/invoices", "job/migration", "pod/toolbox"),
)


def delete_namespace(app: Application) -> str:
    app.kubectl(f"delete namespace {app.name}")
    return f"--namespace {app.name}"


def delete_file_namespace_first(app: Application) -> str:
    app.kubectl("delete --ignore-not-found --wait=false", [app.namespace, *app.objects, app.definition])
    return f"--namespace {app.name}"


def delete_file_namespace_last(app: Application) -> str:
    app.kubectl("delete --wait=false", [*app.objects, app.definition, app.namespace])
    return f"--namespace {app.name}"


def delete_all(app: Application) -> str:
    app.kubectl("delete all --all --wait=false")
    return f"--namespace {app.name}"


def uninstall(app: Application) -> str:
    app.helm("uninstall blog")
    return f"--namespace {app.name}"


def uninstall_keeping_history(app: Application) -> str:
    app.helm("uninstall blog --keep-history")
    return f"--namespace {app.name}"


def delete_definition(app: Application) -> str:
    app.kubectl("delete", [app.definition])
    return app.random.choice((f"--namespace {app.name}", f"--object crd/{app.definition['metadata']['name']}"))


def delete_objects(app: Application) -> str:
    names = app.random.sample(SINGLE_OBJECTS, app.random.choice((1, 1, 3)))
    app.kubectl(f"delete {' '.join(names)} --cascade={app.random.choice(('background', 'foreground'))}")
    return _select(app, names)


def overwrite(app: Application) -> str:
    return _select(app, app.edit(app.random.randint(1, 3)))


def delete_bundle(app: Application) -> str:
    app.kubectl(f"delete bundle/{BUNDLED}", namespace=app.bundle_home)
    return _select(app, [f"bundle/{BUNDLED}"], app.bundle_home)


def delete_bundled_objects(app: Application) -> str:
    names = app.random.sample([f"secret/{BUNDLED}", f"pvc/{BUNDLED}"], app.random.randint(1, 2))
    app.kubectl(f"delete {' '.join(names)}", namespace=app.bundle_target)
    return _select(app, names, app.bundle_target)


def delete_claim_in_use(app: Application) -> str:
    app.kubectl("delete pvc/data-database-0 --wait=false")
    return _select(app, ["pvc/data-database-0"])


def _select(app: Application, names: list[str], namespace: str = "") -> str:
    objects = app.random.choice(("", "".join(f" --object {name}" for name in names)))
    return f"--namespace {namespace or app.name}{objects}"


ACCIDENTS = (
    delete_namespace,
    delete_file_namespace_first,
    delete_file_namespace_last,
    delete_all,
    uninstall,
    uninstall_keeping_history,
    delete_definition,
    delete_objects,
    overwrite,
    delete_bundle,
    delete_bundled_objects,
    delete_claim_in_use,
)
