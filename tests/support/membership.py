"""Machines that join a test cluster through the real token validator, without sockets."""

from __future__ import annotations

import time
from dataclasses import replace
from datetime import timedelta

from cryptography import x509

from dsdproto.identity import spki_of
from dsdproto.wire.messages import Join
from reference_nodes.joining.join import JoinDesk as TokenValidator
from reference_nodes.joining.join import _proof
from reference_nodes.trust import new_key, save_identity
from reference_nodes.trust.tokens import TokenPolicy, new_token, store_token


def join_request(token, key=None, client_key=None, name="pod"):
    public, proof = _proof(token, key or new_key())
    request = Join(secret_id=token.secret_id, secret=token.secret, public_key=public, proof=proof, name=name)
    if client_key is None:
        return request
    public, proof = _proof(token, client_key)
    return replace(request, client_key=public, client_proof=proof)


def join_machine(cluster, home):
    """Return the node and the client of a new machine, which is named after its home."""
    validator, keys = TokenValidator(cluster, ["a:1"]), (new_key(), new_key())
    joined = validator.decide(join_request(validator.token, *keys, name=home.name))
    certificates = map(x509.load_der_x509_certificate, (joined.certificate, joined.client_certificate))
    return [save_identity(home, *each, cluster.certificate) for each in zip(("default", "client"), keys, certificates)]


def new_fleet(cluster, machines=8, address="a:1"):
    """Return a fleet's token, and its record next to the authority."""
    token = new_token(cluster, [address], time.time() + 3000)
    return token, store_token(cluster, token, TokenPolicy(None, machines, timedelta(seconds=900)), time.time())


def fleet_machine(fleet, home):
    """Enroll a new machine under a fleet token's record, and return its identity."""
    key = new_key()
    certificate = fleet.seat(spki_of(key.public_key()), home.name, "", time.time())
    return save_identity(home, "default", key, certificate, fleet.cluster.certificate)
