"""Run Django's own test suite on a cluster.

``python -m tests.django [--members N] [LABEL...]``. Labels are Django's, such as ``queries`` or
``lookup.tests.LookupTests``; the default is all tests that concern a database. The backend's
``features`` lists the skipped tests with reasons. Options such as ``--failfast`` are passed on to
Django's runner.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import django

from harness.processes import Cluster
from harness.toolchains import cache

# The remaining labels test forms, templates, HTTP and the like, or other databases.
LABELS: Final = """
    aggregation aggregation_regress annotations async backends basic bulk_create
    composite_pk constraints contenttypes_tests custom_columns custom_lookups custom_managers
    custom_methods custom_migration_operations custom_pk datatypes dates datetimes db_functions
    db_typecasts db_utils dbshell defer defer_regress delete delete_regress distinct_on_fields
    empty empty_models expressions expressions_case expressions_window extra_regress
    field_defaults field_subclassing filtered_relation fixtures fixtures_regress
    force_insert_update foreign_object from_db_value generic_relations generic_relations_regress
    get_earliest_or_latest get_object_or_404 get_or_create indexes inspectdb introspection
    known_related_objects lookup m2m_and_m2o m2m_intermediary m2m_multiple m2m_recursive m2m_regress
    m2m_signals m2m_through m2m_through_regress m2o_recursive managers_regress many_to_many
    many_to_one many_to_one_null max_lengths migrate_signals migration_test_data_persistence
    migrations migrations2 model_fields model_indexes model_inheritance model_inheritance_regress
    model_options model_regress multiple_database mutually_referential nested_foreign_keys null_fk
    null_fk_ordering null_queries one_to_one or_lookups order_with_respect_to ordering pagination
    prefetch_related properties proxy_model_inheritance proxy_models queries queryset_pickle
    raw_query reserved_names reverse_lookup save_delete_hooks schema select_for_update
    select_related select_related_onetoone select_related_regress serializers sessions_tests
    signals string_lookup swappable_models test_runner timezones transaction_hooks transactions
    unmanaged_models update update_only_fields validation xor_lookups admin_changelist admin_filters
    admin_views auth_tests
"""
SETTINGS = """
ENGINE, HOST = "dqlite_py.django", {hosts!r}
DATABASES = {{
    name: {{"ENGINE": ENGINE, "HOST": HOST, "NAME": name, "CONN_MAX_AGE": None}}
    for name in ("default", "other")
}}
SECRET_KEY = "no secret"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
USE_TZ = False
"""
# The tests of Django 6 expect its new default.
if django.VERSION < (6,):
    SETTINGS += 'DEFAULT_AUTO_FIELD = "django.db.models.AutoField"'


def django_tests_directory() -> Path:
    """Return the directory with the tests of the installed Django, and download it if needed."""
    version = django.get_version()
    directory = cache() / f"django-{version}"
    if not directory.exists():
        with TemporaryDirectory() as place:
            command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps"]
            command += ["--no-binary=:all:", f"--dest={place}", f"django=={version}"]
            subprocess.run(command, check=True)
            (packed,) = Path(place).glob("*.tar.gz")
            with tarfile.open(packed) as archive:
                # Debian 12's Python has no filters, and ignores this attribute.
                archive.extraction_filter = getattr(tarfile, "data_filter", None)
                archive.extractall(directory.parent)
    return directory / "tests"


def main(arguments: list[str]) -> int:
    """Run the command line; return the exit code of Django's runner."""
    parser = argparse.ArgumentParser(prog="python -m tests.django", description=__doc__)
    parser.add_argument("--members", type=int, default=3)
    options, rest = parser.parse_known_args(arguments)
    tests = django_tests_directory()
    with Cluster(size=options.members) as cluster, TemporaryDirectory() as place:
        hosts = ",".join(cluster.start().endpoints)
        Path(place, "on_dqlite.py").write_text(SETTINGS.format(hosts=hosts))
        paths = os.pathsep.join([place, str(Path(__file__).resolve().parents[2]), *sys.path])
        command = [sys.executable, "runtests.py", "--settings=on_dqlite", "--parallel=1", "--noinput"]
        command += rest if any(not one.startswith("-") for one in rest) else [*rest, *LABELS.split()]
        environment = os.environ | {"PYTHONPATH": paths}
        return subprocess.run(command, check=False, cwd=tests, env=environment).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
