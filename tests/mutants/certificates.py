"""Mutants of enrollment and of CA rotation."""

from __future__ import annotations

from typing import Final

from tests.mutants.mutant import Mutant

MUTANTS: Final = (
    Mutant(
        name="connections-of-a-removed-ca-stay-open",
        within="EstablishedConnections.set_trust_anchors",
        old="transport.abort()",
        new="pass",
        slip="new handshakes are refused, which looks like enough",
        breaks="decision 0005: removing a CA closes the connections that it verified",
        chosen_from="code",
        likely=("test_a_rotation_under_load_revokes_the_old_ca_and_closes_its_connections",),
    ),
    Mutant(
        name="witness-certificate-is-a-client",
        within="SubjectAllowlist.allows",
        old='self.refused_unit and ("organizationalUnitName", self.refused_unit) in subject',
        new="False",
        slip="every certificate of the CA is taken to be alike",
        breaks="decision 0005: client ports refuse the certificate of a witness",
        chosen_from="code",
        likely=("test_a_witness_gets_no_ca_key_and_cannot_act_as_a_client",),
    ),
    Mutant(
        name="enrollment-without-proof",
        within="EnrollmentService.respond",
        old="token is None or not enrollment.is_authentic(token, request)",
        new="token is None",
        slip="the HMAC of the response is taken to protect both sides",
        breaks="decision 0005: a request must prove the token",
        chosen_from="code",
        likely=("test_the_key_is_sealed_and_a_changed_request_is_rejected",),
    ),
    Mutant(
        name="reissue-before-all-trust",
        within="CaRotation.reissue_certificates",
        old="new not in each.cas",
        new="False",
        slip="the operator is trusted to keep the order of the steps",
        breaks="cluster/DESIGN.md: every member trusts the CA of every certificate",
        chosen_from="code",
        likely=("test_steps_in_any_order_and_with_interruptions_complete_a_rotation",),
    ),
    Mutant(
        name="finish-before-all-reissue",
        within="CaRotation.finish",
        old="each.cas[-1] != new or not each.uses_newest_ca",
        new="each.cas[-1] != new",
        slip="trusting the new CA is confused with using it",
        breaks="cluster/DESIGN.md: every member trusts the CA of every certificate",
        chosen_from="code",
        likely=("test_a_rotation_under_load_revokes_the_old_ca_and_closes_its_connections",),
    ),
)
