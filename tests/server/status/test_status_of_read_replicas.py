"""The loss of a read replica is less serious than that of a voter."""

from __future__ import annotations

import pytest

from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.server.status.findings import ClusterView, ServerReport, diagnose_cluster
from dqlite_py.server.status.problem import Severity
from tests.kit.fakes.status_servers import member


@pytest.mark.parametrize(("is_permanent", "severity"), [(True, Severity.WARNING), (False, Severity.CRITICAL)])
def test_an_unreachable_read_replica_is_a_warning(is_permanent: bool, severity: Severity) -> None:
    status = rpc_pb2.StatusResponse(header=rpc_pb2.ResponseHeader(cluster_id=9, member_id=1), leader=1)
    members = member(1, "n1", 1001), member(2, "n2", 1002, learner=True)
    description = admin_pb2.DescribeResponse(others=[admin_pb2.SeenMember(id=2)], standing_learners=[2] * is_permanent)
    view = ClusterView(0.0, (ServerReport("127.0.0.1:1001", status, members, description, None),), ())
    (finding,) = (one for one in diagnose_cluster(view, view, 0.0) if "unreachable" in one.problem)
    assert (finding.severity, finding.is_about_other_member) == (severity, True)
